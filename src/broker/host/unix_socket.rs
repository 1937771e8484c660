//! The Unix socket on which clients on the same host are served (`unix_socket`).

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use streamcast_sys::ignore_not_found;

use crate::broker::error::BrokerError;

/// Accept queue length. The kernel caps it at `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = 8192;

/// A listening Unix socket and its file, which is removed on drop.
#[derive(Debug)]
pub(crate) struct UnixSocketListener {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of the file. The socket keeps the inode allocated, so a replacement has another number.
    file_id: (u64, u64),
}

impl UnixSocketListener {
    /// Checks that `path` is free, or holds a stale socket. Changes nothing.
    ///
    /// # Errors
    /// Fails if the path is too long, its directory is missing, it is not a socket, or a process listens on it.
    pub(crate) fn check(path: &Path) -> Result<(), BrokerError> {
        check_free(path).map_err(|source| failed(path, source))
    }

    /// Listens on `path` in non-blocking mode, replacing a stale socket. The file gets the permission bits `mode`.
    ///
    /// # Errors
    /// As for [`Self::check`], or if the directory is not writable.
    pub(crate) fn listen(path: &Path, mode: u32) -> Result<Self, BrokerError> {
        let listen = || {
            check_free(path)?;
            ignore_not_found(fs::remove_file(path))?;
            let socket = nonblocking_socket()?;
            socket.bind(&SockAddr::unix(path)?)?;
            // Connections are refused until `listen`, so the permissions that the umask gave the file never apply.
            fs::set_permissions(path, Permissions::from_mode(mode))?;
            socket.listen(LISTEN_BACKLOG)?;
            Ok(Self { listener: OwnedFd::from(socket).into(), path: path.to_owned(), file_id: file_id(path)? })
        };
        listen().map_err(|source| failed(path, source))
    }

    /// Takes over the socket of the program before an upgrade.
    ///
    /// # Errors
    /// Fails if it is not a Unix socket.
    pub(crate) fn inherit(socket: OwnedFd) -> io::Result<Self> {
        let listener = UnixListener::from(socket);
        let path = listener.local_addr()?.as_pathname().map(Path::to_owned).unwrap_or_default();
        Ok(Self { listener, file_id: file_id(&path).unwrap_or_default(), path })
    }

    /// Duplicates the socket for a shard.
    ///
    /// # Errors
    /// Fails if no file descriptor is free.
    pub(crate) fn duplicate(&self) -> Result<UnixListener, BrokerError> {
        self.listener.try_clone().map_err(|source| failed(&self.path, source))
    }
}

impl AsFd for UnixSocketListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for UnixSocketListener {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|id| id == self.file_id) {
            // A socket that cannot be removed refuses connections, and the next start replaces it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn failed(path: &Path, source: io::Error) -> BrokerError {
    BrokerError::UnixSocket { path: path.to_owned(), source }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))
}

fn nonblocking_socket() -> io::Result<Socket> {
    Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)
}

fn check_free(path: &Path) -> io::Result<()> {
    let address = SockAddr::unix(path)?;
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => fs::metadata(path.with_file_name(".")).map(drop),
        Err(error) => Err(error),
        Ok(file) if !file.file_type().is_socket() => Err(io::Error::other("the file exists and is not a socket")),
        Ok(_) => match nonblocking_socket()?.connect(&address) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            // `WouldBlock` means that a listener's accept queue is full.
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Err(io::Error::other("another process listens on it")),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn other_files_and_unusable_paths_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "kept").unwrap();
        for path in [file.clone(), directory.path().join("missing/s"), directory.path().join("s".repeat(108))] {
            assert!(UnixSocketListener::check(&path).is_err(), "{path:?}");
            assert!(UnixSocketListener::listen(&path, 0o600).is_err(), "{path:?}");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
    }

    #[test]
    fn drop_removes_only_its_own_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s");
        let first = UnixSocketListener::listen(&path, 0o600).unwrap();
        fs::remove_file(&path).unwrap();
        let second = UnixSocketListener::listen(&path, 0o600).unwrap();
        drop(first);
        UnixStream::connect(&path).unwrap();
        drop(second);
        assert!(!path.exists());
    }
}
