//! Replication of the journal (docs/internals/storage-format.md#replicated-data-roots): connects it to the replication log.
//!
//! [`startup`] brings the journal to the end of the log, and claims it unless another node leads. A [`follower`] applies
//! the log until it wins a claim, and [`router`] sends to the leader what it cannot serve. A [`leader`] appends the
//! journal's transactions, [`announcer`] adds the state of the tables, and [`checkpointer`] keeps the log short. A leader
//! becomes a follower by restarting the broker. The [`monitor`] judges the node's [`fitness`] to lead, with the help
//! of the [`probes`].

mod announcer;
mod checkpointer;
mod commit_log;
mod error;
mod fitness;
mod follower;
mod identity;
mod leader;
mod monitor;
mod node;
mod probes;
mod router;
mod startup;
mod state;

pub use error::NodeError;
pub(crate) use identity::{AdvertisedUrls, etcd_access};
pub(crate) use node::{NodeEvent, ReplicationNode};
pub(crate) use probes::probe_leader;
pub(crate) use router::NodeRouter;
pub(crate) use startup::{NodeOptions, open_replicated_journal};
pub(crate) use state::{ReplicationState, rejoining_status};
