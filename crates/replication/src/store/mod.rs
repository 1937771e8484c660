//! Storage interfaces of the protocol, and their implementations on a bucket and on etcd.

mod bucket;
mod etcd;
mod objects;
mod slots;

pub use bucket::BucketSlotStore;
pub(crate) use etcd::{EtcdCluster, EtcdSlotStore};
pub use etcd::{EtcdMemberState, inspect_etcd, read_last_claim};
pub use objects::ObjectStore;
pub(crate) use objects::{PrefixedObjectStore, delete_numbered, numbered_name};
pub use slots::SlotStore;
pub(crate) use slots::slot_name;
