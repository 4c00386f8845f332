//! Sends the same random transactions to a real etcd and to Mainstay, and compares the whole responses.

use bytes::Bytes;
use mainstay_proto::etcd::compare::TargetUnion;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, TxnRequest};
use tonic::transport::Channel;

use super::txn::{ops, put};
use super::{RealEtcd, bytes, channel, cluster};
use crate::support::Scratch;

/// Both servers are filled up to this revision. From then on, each write adds one to both.
const FIRST_REVISION: i64 = 30;

struct Generator {
    state: u64,
    revision: i64,
}

impl Generator {
    fn below(&mut self, n: u8) -> u8 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        ((self.state >> 33) % u64::from(n)) as u8
    }

    fn one_in(&mut self, n: u8) -> bool {
        self.below(n) == 0
    }

    fn letter(&mut self) -> Bytes {
        bytes([b'a' + self.below(10)])
    }

    /// Returns one key, or a range of up to four.
    fn span(&mut self) -> (Bytes, Bytes) {
        let key = self.letter();
        let end = if self.one_in(2) { Bytes::new() } else { bytes([key[0] + 1 + self.below(4)]) };
        (key, end)
    }

    fn recent(&mut self) -> i64 {
        self.revision - i64::from(self.below(12))
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.span();
        let target = self.below(5);
        let operand = match target {
            0 => TargetUnion::Version(self.below(3).into()),
            1 => TargetUnion::CreateRevision(self.recent()),
            2 => TargetUnion::ModRevision(self.recent()),
            3 => TargetUnion::Value(self.letter()),
            _ => TargetUnion::Lease(self.below(3).into()),
        };
        let target_union = (!self.one_in(5)).then_some(operand);
        Compare { result: self.below(4).into(), target: target.into(), key, range_end, target_union }
    }

    fn operation(&mut self) -> Request {
        let (key, range_end) = self.span();
        let prev_kv = self.one_in(2);
        match self.below(7) {
            0 => Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv }),
            1..=3 => {
                let ignore_value = self.one_in(12);
                let ignore_lease = self.one_in(12);
                let value = if ignore_value { Bytes::new() } else { self.letter() };
                // Lease 3 does not exist.
                let lease = if ignore_lease { 0 } else { (self.below(31) / 10).into() };
                Request::RequestPut(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
            }
            _ => Request::RequestRange(RangeRequest {
                key,
                range_end: if self.one_in(3) { bytes([0]) } else { range_end },
                limit: self.below(5).into(),
                revision: if self.one_in(5) { self.recent() } else { 0 },
                sort_order: self.below(3).into(),
                keys_only: self.one_in(6),
                count_only: self.one_in(8),
                min_mod_revision: if self.one_in(5) { self.recent() } else { 0 },
                ..Default::default()
            }),
        }
    }

    fn txn(&mut self, depth: u8) -> TxnRequest {
        let compare = (0..self.below(3)).map(|_| self.compare()).collect();
        let [success, failure] = [(); 2].map(|()| {
            let count = self.below(4);
            let mut branch: Vec<_> = (0..count).map(|_| self.operation()).collect();
            // Only one, because etcd misses some duplicate keys in two nested transactions.
            if depth > 0 && self.one_in(4) {
                branch.insert(self.below(count + 1).into(), Request::RequestTxn(self.txn(depth - 1)));
            }
            ops(branch)
        });
        TxnRequest { compare, success, failure }
    }
}

async fn prepare(channel: Channel) -> KvClient<Channel> {
    for id in [1, 2] {
        LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
    }
    let mut kv = KvClient::new(channel);
    while kv.put(put("!", "")).await.unwrap().into_inner().header.unwrap().revision < FIRST_REVISION {}
    kv
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn random_transactions_get_the_responses_of_etcd() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let cluster = cluster(&scratch, 1);
    cluster.settled().await;
    let theirs = prepare(Channel::from_shared(etcd.url.clone()).unwrap().connect_lazy()).await;
    let ours = prepare(channel(&cluster.nodes[0])).await;
    let seed = mainstay_tasks::sim::seeds::one(1);
    let mut generator = Generator { state: seed, revision: FIRST_REVISION };
    let send = async |kv: &KvClient<Channel>, txn: &TxnRequest| match kv.clone().txn(txn.clone()).await {
        Ok(done) => {
            let done = done.into_inner();
            Ok((done.header.unwrap().revision, done.succeeded, done.responses))
        }
        Err(status) => Err((status.code(), status.message().to_owned())),
    };
    for _ in 0..1500 {
        let txn = generator.txn(2);
        let (answer, expected) = tokio::join!(send(&ours, &txn), send(&theirs, &txn));
        assert_eq!(answer, expected, "{txn:?}");
        generator.revision = answer.map_or(generator.revision, |(revision, ..)| revision);
    }
    assert!(generator.revision > 300, "only few transactions have written");
}
