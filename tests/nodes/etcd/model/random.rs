//! Random, valid transactions on a few keys.

use std::ops::Range;

use bytes::Bytes;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::etcd::compare::{CompareTarget, TargetUnion};
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// Every transaction that writes also puts its name into this key.
pub(super) const NAME_KEY: &str = "key/name";
/// The only lease.
pub(super) const LEASE: i64 = 7;
const KEYS: u64 = 8;

pub(super) struct TxnGenerator<'a> {
    pub rng: &'a SeededRng,
    /// A recent revision, so that comparisons with revisions go both ways.
    pub revision: i64,
}

impl TxnGenerator<'_> {
    pub(super) fn transaction(&self, name: &Bytes) -> TxnRequest {
        let [success, failure] = [(); 2].map(|()| {
            if self.one_in(3) {
                return vec![self.range(), self.range()];
            }
            let put = PutRequest { key: NAME_KEY.into(), value: name.clone(), ..PutRequest::default() };
            [self.branch(0..KEYS, 2), vec![op(Request::RequestPut(put))]].concat()
        });
        TxnRequest { compare: self.comparisons(), success, failure }
    }

    /// Each operation gets its own part of `keys`, because etcd rejects a branch that writes a key twice.
    fn branch(&self, mut keys: Range<u64>, depth: u32) -> Vec<RequestOp> {
        let mut ops = Vec::new();
        while !keys.is_empty() {
            let own = keys.start..keys.end.min(keys.start + 1 + self.rng.below(3));
            keys.start = own.end;
            let (key, range_end) = self.span(&own);
            let prev_kv = self.one_in(2);
            let next = match self.rng.below(7) {
                0 => op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })),
                1 if depth > 0 => {
                    let [success, failure] = [(); 2].map(|()| self.branch(own.clone(), depth - 1));
                    op(Request::RequestTxn(TxnRequest { compare: self.comparisons(), success, failure }))
                }
                2 | 3 => self.range(),
                _ => {
                    let lease = LEASE * self.below(2);
                    op(Request::RequestPut(PutRequest {
                        key,
                        value: self.value(),
                        lease,
                        prev_kv,
                        ..Default::default()
                    }))
                }
            };
            ops.insert(self.rng.below(ops.len() as u64 + 1) as usize, next);
        }
        ops
    }

    fn range(&self) -> RequestOp {
        let (key, range_end) = self.span(&(0..KEYS));
        op(Request::RequestRange(RangeRequest {
            key,
            range_end,
            limit: self.below(4),
            sort_order: self.below(3) as i32,
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            min_mod_revision: if self.one_in(4) { self.recent() } else { 0 },
            ..RangeRequest::default()
        }))
    }

    fn comparisons(&self) -> Vec<Compare> {
        let compare = |_| {
            let (key, range_end) = self.span(&(0..KEYS));
            let (target, value) = match self.rng.below(5) {
                0 => (CompareTarget::Version, TargetUnion::Version(self.below(4))),
                1 => (CompareTarget::Create, TargetUnion::CreateRevision(self.recent())),
                2 => (CompareTarget::Mod, TargetUnion::ModRevision(self.recent())),
                3 => (CompareTarget::Lease, TargetUnion::Lease(LEASE * self.below(2))),
                _ => (CompareTarget::Value, TargetUnion::Value(self.value())),
            };
            Compare { result: self.below(4) as i32, target: target.into(), key, range_end, target_union: Some(value) }
        };
        (0..self.rng.below(3)).map(compare).collect()
    }

    /// Returns one of the keys, and either no end or the end of all of them.
    fn span(&self, keys: &Range<u64>) -> (Bytes, Bytes) {
        let key = |number: u64| Bytes::from(format!("key/{number}"));
        let first = keys.start + self.rng.below(keys.end - keys.start);
        (key(first), if self.one_in(2) { Bytes::new() } else { key(keys.end) })
    }

    fn value(&self) -> Bytes {
        "v".repeat(self.rng.below(3) as usize).into()
    }

    fn recent(&self) -> i64 {
        (self.revision - self.below(6)).max(0)
    }

    fn below(&self, bound: u64) -> i64 {
        self.rng.below(bound).cast_signed()
    }

    fn one_in(&self, times: u64) -> bool {
        self.rng.below(times) == 0
    }
}

const fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
