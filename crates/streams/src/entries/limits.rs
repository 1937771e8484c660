//! Limits of the batch API (`docs/reference/limits.md`).

use std::time::Duration;

/// Maximum size of a request body in bytes.
pub const MAX_BODY_BYTES: usize = 8 << 20;

/// Maximum number of entries in one batch.
pub(crate) const MAX_ENTRIES: usize = 100_000;

/// Maximum size of one entry as sent, in bytes.
pub(crate) const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Maximum nesting depth of arrays and objects in an entry, counting the entry itself.
pub(crate) const MAX_ENTRY_LEVELS: usize = 32;

/// Maximum size of a batch as canonical rows, in bytes. Columns that an entry omits are written out and count.
pub(crate) const MAX_STORED_BYTES: usize = 64 << 20;

/// Maximum length of an idempotency key in characters.
pub(crate) const MAX_KEY_CHARS: usize = 256;

/// Maximum number of entries that one erasure removes.
pub(crate) const MAX_ERASED_ENTRIES: usize = 100_000;

/// Maximum number of invalid entries listed in a `Unprocessable` response.
pub(crate) const MAX_FAILURES: usize = 100;

/// Maximum number of rows in one page of a read.
pub const MAX_PAGE_ROWS: usize = 10_000;

/// Number of rows in a page if the request has no `limit`.
pub const DEFAULT_PAGE_ROWS: usize = 1_000;

/// Maximum size of one page of a read in bytes.
pub(crate) const MAX_PAGE_BYTES: usize = 8 << 20;

/// Maximum `wait` of a long poll.
pub const MAX_POLL_WAIT: Duration = Duration::from_secs(30);

/// Time after which a filtered read stops scanning and responds with the cursor it has reached.
pub(crate) const MAX_FILTERED_SCAN: Duration = Duration::from_secs(2);

/// Time after which an unfiltered read responds with the rows it has. On a slow bucket, reading on until the request
/// timeout would lose them all.
pub(crate) const MAX_UNFILTERED_SCAN: Duration = Duration::from_secs(10);

/// Maximum wait for capacity in the writer's queue or in a memory budget.
pub const MAX_QUEUE_WAIT: Duration = Duration::from_secs(5);

/// Time limit, from the start of an insert, for its rows to reach the Iceberg table. Shorter than the request timeout.
pub(crate) const MAX_PUBLISH_WAIT: Duration = Duration::from_secs(35);

/// Maximum number of inserts waiting for an Iceberg commit.
pub(crate) const MAX_WAITING_INSERTS: usize = 192;

/// Responses up to this many bytes are not charged to the memory budget.
pub(crate) const UNMETERED_RESPONSE_BYTES: usize = 64 << 10;

/// Maximum wait for memory for a single row larger than [`UNMETERED_RESPONSE_BYTES`]. Short, because the row is
/// already in memory.
pub(crate) const MAX_RESPONSE_MEMORY_WAIT: Duration = Duration::from_millis(250);

/// Bodies larger than this many bytes are parsed on a blocking thread.
pub(crate) const INLINE_BODY_BYTES: usize = 32 << 10;

/// Maximum number of bodies parsed on blocking threads at once.
pub(crate) const MAX_PARSING: usize = 4;

/// Maximum number of parsing threads that one stream's validator may occupy, as a run can take seconds.
pub(crate) const MAX_VALIDATING: usize = MAX_PARSING / 2;

/// Time limit for running the validator over one batch or publish frame.
pub(crate) const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Stack size of threads that compile or run validators. Only the deepest nesting that the parser allows uses much
/// of it.
pub const VALIDATOR_STACK_BYTES: usize = 32 << 20;

/// Maximum number of erasure bodies larger than [`INLINE_BODY_BYTES`] that are parsed at once.
pub(crate) const MAX_LARGE_ERASURES: usize = 2;

/// Maximum number of validators compiled at once.
pub(crate) const MAX_COMPILING: usize = 4;

/// Maximum number of streams created or reopened at once.
pub(crate) const MAX_CREATING: usize = 4;

/// Maximum number of streams deleted at once.
pub(crate) const MAX_DELETING: usize = 4;

/// Maximum number of requests accessing tables and stream metadata at once. Applies separately to buckets and to local
/// disks.
pub(crate) const MAX_STORE_TASKS: usize = 4;

/// Maximum number of deleted streams whose files and tables are removed at once.
pub(crate) const MAX_REMOVING: usize = 4;

/// Maximum number of streams or erasures in one page of a listing.
pub const MAX_LISTED: usize = 1_000;
