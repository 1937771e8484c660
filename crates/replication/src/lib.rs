//! The replicated log of a group of nodes, stored in an S3 bucket or in etcd.
//!
//! The log is a sequence of slots, numbered from 1, each of which the store lets be written once. Writing the next slot
//! commits a record, elects a leader and fences the previous one, so safety depends on no clock. Transactions and
//! checkpoint files are opaque bytes to this crate.
//!
//! | Task | Entry points |
//! |---|---|
//! | Create or open a group | [`Group::open`], [`check_conditional_writes`] |
//! | Read the log and claim it | [`Group::follow`], [`Follower`] |
//! | Append | [`Leader`] |
//! | Give way to a healthier node | [`Fitness`], [`Leader::heartbeat`], [`Follower::set_fitness`] |
//! | Bound the log | [`Leader::begin_checkpoint`], [`Group::commit_checkpoint`], [`Group::trim`] |
//! | Run on other stores and clocks | [`Group::open_with`], [`SlotStore`], [`ObjectStore`], [`Environment`] |
//!
//! The crate starts no tasks or threads; the caller drives heartbeats and checkpoints.
//!
//! # Invariants
//!
//! - A [`Leader`] exists only after a claim that directly follows the last slot that its [`Follower`] read.
//! - A record for which an append returned `Ok` reaches every follower, directly or as part of a checkpoint.
//! - A follower never skips a record.
//!
//! # Example
//!
//! Catch up, take over and append:
//!
//! ```no_run
//! use streamcast_replication::{ClaimOutcome, Group, LogBackend, LogPosition, LogSettings, NodeIdentity};
//!
//! # async fn run(client: streamcast_store::ObjectStoreClient) -> Result<(), streamcast_replication::ReplicationError> {
//! let group = Group::open(client, "s3://bucket/group", &LogBackend::Bucket, LogSettings::BUCKET, None).await?;
//! let node = NodeIdentity { id: "a".into(), address: "10.0.0.1:8765".into() };
//! let mut follower = group.follow(LogPosition::START, node).await?;
//! let mut leader = loop {
//!     match follower.next().await? {
//!         Some(record) => println!("apply {record:?}"),
//!         None if follower.may_claim() => match follower.claim().await? {
//!             ClaimOutcome::Won(leader) => break leader,
//!             ClaimOutcome::Lost(unchanged) => follower = unchanged,
//!         },
//!         None => follower.wait().await,
//!     }
//! };
//! leader.append(&[b"a transaction"]).await?;
//! # Ok(())
//! # }
//! ```

mod checkpoint;
mod envelope;
mod environment;
mod error;
mod fitness;
mod follower;
mod group;
mod key_wrapping;
mod keys;
mod leader;
mod race_check;
mod record;
mod settings;
mod signers;
mod store;

pub use checkpoint::{Checkpoint, CheckpointTicket, UploadedCheckpoint};
pub use environment::Environment;
pub use error::ReplicationError;
pub use fitness::Fitness;
pub use follower::{ClaimOutcome, Follower};
pub use group::Group;
pub use leader::Leader;
pub use race_check::check_conditional_writes;
pub use record::{LogPosition, NodeIdentity, Record, RecordContent};
pub use settings::{EtcdAccess, LogBackend, LogSettings};
pub use signers::SignerList;
pub use store::{BucketSlotStore, EtcdMemberState, ObjectStore, SlotStore, inspect_etcd, read_last_claim};
