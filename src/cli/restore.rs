//! `restore`: a stream from its published tables, where nothing else of it is left.

use streamcast_api::registry;
use streamcast_api::registry::Record;
use streamcast_lake::life::{Shape, Wanted};

use super::exit::Exit;
use super::life::{RootArgs, configured_shape, failed};
use super::tell::{counted, note, tell};

/// Take up a stream from its published tables, on a data root that has nothing of it
///
/// Rows that were published are there; those that were not are lost with the machine that had them. New rows get
/// offsets far above, because the lost broker may have given out more than its tables show: readers accept the jump.
/// Streams of the Python package can be taken up as well, but not from a replica of its buffer. From then on the
/// tables belong to this data root: the old broker, should it come back, publishes no more of the stream.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream
    name: String,
    /// Where its metadata documents are, with the stream's name at the end or without: s3://BUCKET/PREFIX or file:///DIR
    /// where it was published, or file:///DIR of the old data root or of a backup of that
    #[arg(long, value_name = "URI", required = true)]
    published: String,
    /// Take up a stream that was retired, at exactly the offset where it ended; far above that if a backup is named and the tables
    /// are in its data root
    #[arg(long)]
    revive: bool,
    /// Let publishers name themselves and number their rows from now on
    #[arg(long)]
    exactly_once: bool,
    /// Give up the rows that are only in the buffer of a server of the Python package, or in a replica of that
    #[arg(long)]
    ignore_replica: bool,
    /// Where no document is left, take the table on disk that --published names without one: the stream gets
    /// another stream_id, and rows that were erased and not purged yet come back. Be sure that the old broker has ended
    #[arg(long)]
    table_alone: bool,
    #[command(flatten)]
    root: RootArgs,
}

/// What is declared of the stream. If it turned out to be otherwise, its tables would have been taken from their owner by a data
/// root that cannot serve it.
fn declared(args: &Args) -> Result<Shape, Exit> {
    if args.revive {
        args.root.refuse_retired(&args.name)?;
    }
    // An operation that has not ended may be a migration, which has reached the tables.
    let record =
        args.root.declared(&args.name)?.filter(|record| record.stream_id.is_none() || record.pending.is_none());
    if let Some(Record { definition, .. }) = record {
        let published = args.root.place_of(&definition.storage_profile)?;
        return Ok(Shape::new(Some(&definition.schema_value()), definition.sort_by, published));
    }
    args.root.stream_config(&args.name)?.map_or(Ok(Shape::default()), configured_shape)
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let (mut root, is_made) = match args.root.open_or_make() {
        Ok(opened) => opened,
        Err(exit) => return exit,
    };
    let declared = match declared(&args) {
        Ok(declared) => declared,
        Err(exit) => {
            if is_made {
                root.unmake();
            }
            return exit;
        }
    };
    let wanted = Wanted {
        stream: &args.name,
        published: &args.published,
        revive: args.revive,
        exactly_once: args.exactly_once,
        ignore_replica: args.ignore_replica,
        table_alone: args.table_alone,
        declared: &declared,
    };
    let outcome = root.restore(&wanted);
    // Also if a restore that was cut off has left only this to do.
    let bound = match (args.root.path(), root.restored_id(&args.name)) {
        (Ok(path), Some(stream_id)) => registry::rebind(&path, &args.name, &stream_id),
        _ => Ok(()),
    };
    match outcome {
        Ok(restored) => {
            if let Some(former) = &restored.former {
                note(format_args!(
                    "the data root {} is still there. Rows that it has not published are only in it, or in files beside \
                     tables on disk, which the next start may delete: copy it and these now if they matter",
                    former.display()
                ));
            }
            if restored.needs_former {
                note("do not delete or move that data root: the stream's tables stay in it, and new rows go there too");
            }
            if restored.is_of_table_alone {
                note(
                    "there was only the table, and no document: the stream has another stream_id, keeps its rows for ever, and \
                     has those again that were erased and not purged yet",
                );
            }
            let told = tell(format_args!(
                "{} is restored: its present log {} has {} and ends before offset {}, older logs are where they were; the \
                 next row gets offset {}\nvalidators and idempotency keys of the batch API were in the lost journal: set a \
                 validator again\nso were the erasures of its last seconds: make them again\nand the marks of exactly-once \
                 publishers: they begin at 1, and rows that they send again are stored again{}",
                args.name,
                restored.log,
                counted(restored.rows, "row"),
                restored.published_end,
                restored.next_offset,
                if args.exactly_once { "" } else { ". Without --exactly-once, only the configuration lets them in" }
            ));
            bound.map_or_else(|error| Exit::File.because(error), |()| told)
        }
        Err(error) => {
            let exit = failed(&error);
            if let Err(error) = bound {
                note(format_args!("{error}"));
            }
            if is_made {
                root.unmake();
            }
            exit
        }
    }
}
