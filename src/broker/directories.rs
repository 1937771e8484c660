//! The directories that a start writes into, looked at before anything is made.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, PROC_SUPER_MAGIC, access, statfs};
use streamcast_lake::documents::local_path;

use super::error::BrokerError;
use crate::config::{Config, Refusal, Setting};

/// The number that statfs(2) has for /sys.
const SYSFS_MAGIC: rustix::fs::FsWord = 0x6265_6572;

/// A directory that a configuration names, and that is made if it is not there.
struct Directory {
    setting: Setting,
    path: PathBuf,
    /// What it is called in messages.
    what: &'static str,
}

/// The data root, what it has under the names of streams, and where streams that it does not know yet are to publish on this host. The
/// tables of others may be away for a while: the broker serves without them.
fn directories(config: &Config) -> impl Iterator<Item = Directory> {
    let root = Directory { setting: Setting::Root, path: config.root.clone(), what: "the data root" };
    let of_streams = config.streams.iter().filter_map(|stream| {
        let home = config.root.join(&stream.name);
        let (key, path, what) = if home.exists() {
            ("name", stream.durable.then_some(home)?, "the place of the stream's documents")
        } else {
            ("published", local_path(stream.published.as_deref()?)?, "the directory for tables")
        };
        Some(Directory { setting: Setting::stream(&stream.name, key), path, what })
    });
    std::iter::once(root).chain(of_streams)
}

/// A directory itself, or the one that it would be made in.
///
/// # Errors
/// [`io::ErrorKind::NotADirectory`] where something else is in the way, and when the way there cannot be looked at or
/// leads through a link to nothing.
pub fn nearest_directory(path: &Path) -> io::Result<PathBuf> {
    for place in std::path::absolute(path)?.ancestors() {
        match place.metadata() {
            Ok(found) if found.is_dir() => return Ok(place.to_owned()),
            Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound && place.is_symlink() => {
                return Err(io::Error::new(error.kind(), format!("{} is a link to nothing", place.display())));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Refuses a directory that no user could have.
pub(super) fn check(config: &Config) -> Result<(), BrokerError> {
    let is_the_kernels =
        |place: &Path| statfs(place).is_ok_and(|it| matches!(it.f_type, PROC_SUPER_MAGIC | SYSFS_MAGIC));
    for Directory { setting, path, what } in directories(config) {
        let why = match nearest_directory(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotADirectory => continue,
            Err(_) if path.exists() => "is no directory",
            Err(_) => "lies below something that is no directory",
            Ok(place) if is_the_kernels(&place) => "lies in a file system of the kernel, which keeps no files",
            Ok(_) => continue,
        };
        let message = format!("{}: {what} {why}; name another", path.display());
        return Err(Refusal { setting, message }.into());
    }
    Ok(())
}

/// The directories that this user cannot write. The broker's may be another one.
pub(super) fn unwritable(config: &Config) -> impl Iterator<Item = Refusal> {
    directories(config).filter_map(|Directory { setting, path, what }| {
        let error = may_write(&path).err()?;
        let message = format!("{}: this user cannot write {what}: {error}; a start by it would fail", path.display());
        Some(Refusal { setting, message })
    })
}

/// Whether this user may write a directory, or make it.
pub(super) fn may_write(path: &Path) -> io::Result<()> {
    Ok(access(nearest_directory(path)?, Access::WRITE_OK | Access::EXEC_OK)?)
}
