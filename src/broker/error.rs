//! Why a broker does not start or did not stop in order.

use streamcast_api::http::HttpError;
use streamcast_api::registry::RegistryError;
use streamcast_auth::AuthError;
use streamcast_journal::JournalError;
use streamcast_lake::LakeError;
use streamcast_lake::life::LifeError;
use streamcast_lake::mover::MoverError;
use streamcast_proto::schema::SchemaError;
use streamcast_shards::listen::ListenError;
use streamcast_shards::probe::ProbeError;
use streamcast_sys::cores::CoreError;
use streamcast_sys::pem::TlsError;
use streamcast_table::columns::ColumnsError;

use crate::config::Refusal;

/// What can go wrong; every message names the thing and the way out.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The kernel does not give io_uring.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The clock of the host.
    #[error(
        "the system clock is before 1970 or after 9999, and no answer over HTTP could have a date; set it, then start again"
    )]
    Clock,
    /// A setting that this host cannot follow.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The cores that were asked for.
    #[error(transparent)]
    Cores(#[from] CoreError),
    /// The address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A service manager passed a socket that everybody can reach.
    #[error(
        "the inherited socket listens on {address}, which is not loopback, and nobody is asked for a password; \
             give a --policy, bind it to 127.0.0.1 or [::1], or say --insecure"
    )]
    NotLoopback {
        /// Where it listens.
        address: std::net::SocketAddr,
    },
    /// Who is let in.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// Certificates.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data root or the journal.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The documents beside the journal.
    #[error(transparent)]
    Lake(#[from] LakeError),
    /// The registry of streams that are declared at run time.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// What happened to a stream while no broker ran.
    #[error(transparent)]
    Life(#[from] LifeError),
    /// The files and tables behind the journal.
    #[error(transparent)]
    Mover(#[from] MoverError),
    /// What an earlier stream of the name has published is still being deleted.
    #[error(
        "the tables of the stream {name:?} that was deleted are still where this one's are to be; try again when they \
         are gone. A broker deletes them while it runs and their disk is there: if its configuration has the name, start it once without"
    )]
    Deleting {
        /// Its name.
        name: String,
    },
    /// The address of the control API.
    #[error("the control API: {0}")]
    ControlAddress(ListenError),
    /// Both addresses of a configuration are one.
    #[error("`control_listen` is {address}, which {listen} (`listen`) has already; give it another port")]
    OneAddress {
        /// The control API's.
        address: std::net::SocketAddr,
        /// Everybody's.
        listen: std::net::SocketAddr,
    },
    /// The HTTP side.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A stream's schema.
    #[error("stream {name:?}: {source}")]
    Schema {
        /// The stream.
        name: String,
        /// What is wrong with it.
        source: SchemaError,
    },
    /// A durable stream's columns have no form as a table.
    #[error("stream {name:?}: {source}")]
    Table {
        /// The stream.
        name: String,
        /// What is in the way.
        source: ColumnsError,
    },
    /// A stream with a log was declared to have none.
    #[error(
        "stream {name:?} has a log in the data root, and `durable = false` would serve it without: drop that key, or give the \
         other stream another name"
    )]
    HasLog {
        /// The stream.
        name: String,
    },
    /// What the journal records of a stream cannot be read.
    #[error("stream {name:?}: the journal's record of its schema cannot be read: {detail}")]
    Recorded {
        /// The stream.
        name: String,
        /// Why.
        detail: String,
    },
    /// Two streams have one name.
    #[error("stream {name:?} is declared twice; rename one of them")]
    Twice {
        /// The name.
        name: String,
    },
    /// A stream has a name the broker keeps for itself.
    #[error("stream {name:?}: the name is the broker's own; choose another")]
    Reserved {
        /// The name.
        name: String,
    },
    /// A stream of that name is in service.
    #[error("stream {name:?} is served already; stop it first")]
    Served {
        /// The name.
        name: String,
    },
    /// No stream of that name is in service.
    #[error("stream {name:?} is not served; start it first")]
    NotServed {
        /// The name.
        name: String,
    },
    /// The writer has stopped, or is too busy to answer.
    #[error("the writer does not answer; see the log for why, and start the broker again")]
    WriterGone,
    /// The reader threads do not answer.
    #[error("the threads that read the log do not answer; see the log for why, and start the broker again")]
    ReadersGone,
    /// The log could not be read.
    #[error("the log cannot be read: {detail}")]
    Unreadable {
        /// Why.
        detail: String,
    },
    /// More shards than a connection's token can name.
    #[error("{shards} shards are more than the {most} that one process can run; name fewer cores")]
    TooManyShards {
        /// How many.
        shards: usize,
        /// How many there may be.
        most: usize,
    },
    /// Shards lock memory, and this process may not lock enough.
    #[error(
        "this process may lock {limit_bytes} bytes of memory and needs {needed_bytes}; raise the limit \
         (`LimitMEMLOCK=64M` in the systemd unit, or `ulimit -l 65536`)"
    )]
    LockedMemory {
        /// What it may.
        limit_bytes: u64,
        /// What its shards need.
        needed_bytes: u64,
    },
    /// The data root was taken away.
    #[error(
        "{} is gone or not the one that was opened: the data root was deleted, moved or replaced under the broker, which \
         writes nothing more; start it again on the one that is to be served", journal.display()
    )]
    Gone {
        /// The journal's file.
        journal: std::path::PathBuf,
    },
    /// A database beside the journal was taken away, or a write-ahead log.
    #[error(
        "{} was deleted, emptied or replaced while it was in use, so the broker has stopped; if the next start is refused, \
         that tells the way out. Delete no file of a data root: a -wal file holds the newest part of its database", file.display()
    )]
    FileGone {
        /// The file.
        file: std::path::PathBuf,
    },
    /// The journal's file could not be synced.
    #[error(
        "the journal could not be synced, so what was read of it may be old; nothing acknowledged is lost: start the broker \
         again, which moves the write-ahead log once more, and look at the disk"
    )]
    Unsynced,
    /// A thread did not start.
    #[error("a thread cannot start: {0}; raise the limit on processes (`ulimit -u`, TasksMax=, docker --pids-limit)")]
    Thread(std::io::Error),
    /// There is no room for all threads.
    #[error(
        "the broker needs room for {needed} more threads, and cannot start as many: {source}; raise the limit on processes (`ulimit -u`, \
         TasksMax=, docker --pids-limit)"
    )]
    Threads {
        /// How many, beside those that the process has.
        needed: usize,
        /// What the system said.
        source: std::io::Error,
    },
    /// A thread or a task that a broker cannot do without ended by a panic.
    #[error("{part} has ended by a defect; see standard error for where, and start the broker again")]
    Dead {
        /// Which.
        part: &'static str,
    },
    /// A shard ended by itself.
    #[error("shard {shard} ended: {detail}")]
    Shard {
        /// Which.
        shard: usize,
        /// Its last words.
        detail: String,
    },
}

impl BrokerError {
    /// Whether the disk has no room for the documents of a stream, or for its log in the catalog.
    pub(super) fn is_out_of_room(&self) -> bool {
        matches!(self, Self::Lake(error) if error.is_out_of_room())
            || matches!(self, Self::Mover(error) if error.is_out_of_room())
    }
}
