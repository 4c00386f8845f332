//! A model of etcd: a map, and one transaction at a time. Its responses have no headers.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::etcd::compare::{CompareResult, TargetUnion};
use mainstay_proto::etcd::event::EventType;
use mainstay_proto::etcd::range_request::SortOrder;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::response_op::Response;
use mainstay_proto::etcd::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, Event, KeyValue, PutRequest, PutResponse, RangeRequest,
    RangeResponse, ResponseOp, TxnRequest, TxnResponse,
};

/// The state at one revision.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub keys: BTreeMap<Bytes, KeyValue>,
    /// The events of this revision.
    pub events: Vec<Event>,
    revision: i64,
}

impl Model {
    /// Returns the state after a transaction that gets this revision, and its response.
    pub(super) fn after(&self, txn: &TxnRequest, revision: i64) -> (Self, TxnResponse) {
        let mut next = Self { keys: self.keys.clone(), events: Vec::new(), revision };
        let response = next.txn(txn, self);
        (next, response)
    }

    /// All comparisons see the state `before` the outermost transaction.
    fn txn(&mut self, txn: &TxnRequest, before: &Self) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let responses = branch.iter().map(|op| match op.request.as_ref().unwrap() {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
            Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
            Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn, before)),
        });
        let responses = responses.map(|response| ResponseOp { response: Some(response) }).collect();
        TxnResponse { header: None, succeeded, responses }
    }

    fn find(&self, key: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        self.keys.values().filter(|kv| kv.key == key || (key..end).contains(&&kv.key)).cloned().collect()
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self.find(&compare.key, &compare.range_end);
        if found.is_empty() {
            found.push(KeyValue::default());
        }
        found.iter().all(|kv| {
            let order = match compare.target_union.as_ref().unwrap() {
                TargetUnion::Version(version) => kv.version.cmp(version),
                TargetUnion::CreateRevision(revision) => kv.create_revision.cmp(revision),
                TargetUnion::ModRevision(revision) => kv.mod_revision.cmp(revision),
                TargetUnion::Lease(lease) => kv.lease.cmp(lease),
                TargetUnion::Value(_) if kv.version == 0 => return false,
                TargetUnion::Value(value) => kv.value.cmp(value),
            };
            match compare.result() {
                CompareResult::Equal => order.is_eq(),
                CompareResult::NotEqual => order.is_ne(),
                CompareResult::Less => order.is_lt(),
                CompareResult::Greater => order.is_gt(),
            }
        })
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let mut kvs = self.find(&range.key, &range.range_end);
        let count = kvs.len() as i64;
        kvs.retain(|kv| !range.count_only && kv.mod_revision >= range.min_mod_revision);
        if range.sort_order() == SortOrder::Descend {
            kvs.reverse();
        }
        let more = range.limit > 0 && kvs.len() > range.limit as usize;
        if more {
            kvs.truncate(range.limit as usize);
        }
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        RangeResponse { header: None, kvs, more, count }
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let old = self.keys.get(&put.key);
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.map_or(self.revision, |old| old.create_revision),
            mod_revision: self.revision,
            version: old.map_or(1, |old| old.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };
        let prev_kv = self.keys.insert(put.key.clone(), kv.clone());
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: prev_kv.clone() });
        PutResponse { header: None, prev_kv: prev_kv.filter(|_| put.prev_kv) }
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let found = self.find(&delete.key, &delete.range_end);
        for old in &found {
            let kv = KeyValue { key: old.key.clone(), mod_revision: self.revision, ..KeyValue::default() };
            self.events.push(Event {
                r#type: EventType::Delete.into(),
                kv: Some(kv),
                prev_kv: self.keys.remove(&old.key),
            });
        }
        let deleted = found.len() as i64;
        DeleteRangeResponse { header: None, deleted, prev_kvs: if delete.prev_kv { found } else { Vec::new() } }
    }
}

/// Removes all headers from a response, so that it can be compared with that of the model.
pub(super) fn remove_headers(txn: &mut TxnResponse) {
    txn.header = None;
    for op in &mut txn.responses {
        match op.response.as_mut().unwrap() {
            Response::ResponseRange(range) => range.header = None,
            Response::ResponsePut(put) => put.header = None,
            Response::ResponseDeleteRange(delete) => delete.header = None,
            Response::ResponseTxn(txn) => remove_headers(txn),
        }
    }
}
