//! Ownership markers: the records that decide which data root may write a stream.
//!
//! Two data roots writing one stream would assign the same offsets to different rows. No single record prevents that;
//! each marker below detects one way in which it can happen.
//!
//! | Marker | Stored in | Detects | Checked by |
//! |---|---|---|---|
//! | `data_root` path | stream metadata | a moved or copied data root | [`relocation`] |
//! | `has_directory` flag | stream metadata | an unmounted table volume | [`relocation`] |
//! | Fencing token (`owner`) | stream metadata, table | a restore by another data root | metadata and table commits |
//! | Directory claim | `<prefix>/<stream>/.claim` | two streams sharing a local directory | [`directory_claim`] |
//! | Tombstone | `<prefix>/<stream>/.deleted-<UUID>` | a deletion by a newer owner | [`tombstone`] |
//! | Metadata copy | next to the tables | changes missing from a restored backup | [`staleness`] |
//! | `issued_through` | table | offsets missing from a restored backup | `maintenance::consistency` |
//! | Stale marker | `<stream>/<log>.behind` | a stale data root, across restarts | `maintenance::consistency` |
//! | File identity | `journal.ends` | a data root that may be a copy | `streamcast_journal` |
//! | Writer epoch | `lake.db`, table commits | commits of an earlier process | `streamcast_table` |

pub(crate) mod directory_claim;
pub(crate) mod relocation;
pub(crate) mod staleness;
pub(crate) mod tombstone;
