//! Moving rows: from the journal into sealed files, into the table, and out of where they are not needed any more
//! (docs/storage.md, "Moving rows").

mod acknowledge;
mod background;
mod clean;
mod compact;
mod due;
mod error;
mod evict;
mod find;
mod finished;
mod gather;
mod holes;
mod in_step;
mod lake;
mod later;
mod plan;
mod publish;
mod purge;
mod recall;
mod remains;
mod repair;
mod replay;
mod seal;
mod settings;
mod shared;
mod source;
mod stop;
mod stream;
mod tasks;

pub use error::MoverError;
pub use lake::{Flushed, Lake};
pub use later::later_file;
pub use settings::{LakeSettings, MoverSettings};
pub use stop::Unfinished;
pub use stream::LakeStream;

#[cfg(test)]
mod tests;
