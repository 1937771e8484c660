//! Everything that outlives a program: passes it through `execve`, and takes it over afterwards.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use streamcast_journal::ReservedDataRoot;
use streamcast_session::ExportedConnection;
use streamcast_shards::DetachedConnection;
use streamcast_sys::failpoint;

use super::binary::Executable;
use super::error::UpgradeError;
use super::list::{ListHeader, ListedConnection, UpgradeSummary, read_list, write_list};
use crate::broker::host::sockets::RetainedListeners;

/// Environment variable with the value `PID:FD`. A child process inherits it, but has another id.
const LIST_VARIABLE: &str = "STREAMCAST_HANDOVER";

const ROOT_FILE_ROLE: &str = "root_lock_file";
const ROOT_DIRECTORY_ROLE: &str = "root_directory";
const PREVIOUS_PROGRAM_ROLE: &str = "previous_program";
/// The descriptor through which the program was executed. It only has to be closed.
const PROGRAM_ROLE: &str = "program";

/// The state that passes from a stopped broker to the next one.
pub(crate) struct Handover {
    pub summary: UpgradeSummary,
    pub listeners: Arc<RetainedListeners>,
    pub root: Option<ReservedDataRoot>,
    /// The program to return to if the new one cannot start.
    pub previous: Option<Executable>,
    pub connections: Vec<ExportedConnection>,
}

impl Handover {
    /// Executes `program` with this state. Returns only on failure, and then nothing has changed.
    pub(crate) fn execute(&self, program: &Executable) -> io::Error {
        let mut roles = self.listeners.descriptors();
        let root = self.root.as_ref().map(ReservedDataRoot::files);
        roles.extend(root.map(|(_, file, _)| (ROOT_FILE_ROLE, file.as_fd())));
        roles.extend(root.and_then(|(_, _, directory)| Some((ROOT_DIRECTORY_ROLE, directory?.as_fd()))));
        roles.extend(self.previous.as_ref().map(|previous| (PREVIOUS_PROGRAM_ROLE, previous.file.as_fd())));
        roles.push((PROGRAM_ROLE, program.file.as_fd()));
        let header = ListHeader {
            summary: self.summary.clone(),
            root: root.map(|(path, ..)| path.into()).unwrap_or_default(),
            previous: self.previous.as_ref().map(|previous| previous.arguments.clone()).unwrap_or_default(),
            descriptors: roles.iter().map(|(role, fd)| ((*role).to_owned(), fd.as_raw_fd())).collect(),
            connections: self.connections.len(),
        };
        let list = match self.write(&header) {
            Ok(list) => list,
            Err(error) => return error,
        };
        failpoint("upgrade: list written");
        let sockets = self.connections.iter().map(|it| it.transport.socket.as_fd());
        let inherited: Vec<BorrowedFd<'_>> =
            roles.iter().map(|(_, fd)| *fd).chain(sockets).chain([list.as_fd()]).collect();
        program.execute((LIST_VARIABLE, format!("{}:{}", std::process::id(), list.as_raw_fd())), &inherited)
    }

    fn write(&self, header: &ListHeader) -> io::Result<File> {
        let mut list = File::from(memfd_create("handover", MemfdFlags::CLOEXEC)?);
        let connections = self.connections.iter().map(|ExportedConnection { transport, state }| ListedConnection {
            fd: transport.socket.as_raw_fd(),
            peer: transport.peer,
            state: state.clone(),
            input: &transport.input,
            output: &transport.output,
        });
        write_list(&mut BufWriter::new(&list), header, connections)?;
        list.rewind()?;
        Ok(list)
    }

    /// Takes the state that the previous program of this process has left, if any. Call it once.
    ///
    /// # Errors
    /// [`UpgradeError::InvalidList`].
    pub(crate) fn inherit() -> Result<Option<Self>, UpgradeError> {
        let value = std::env::var(LIST_VARIABLE).unwrap_or_default();
        let fd = value.strip_prefix(&format!("{}:", std::process::id())).and_then(|fd| fd.parse().ok());
        fd.map(Self::read).transpose().map_err(UpgradeError::InvalidList)
    }

    fn read(list_fd: RawFd) -> io::Result<Self> {
        restore_process_name();
        let (header, listed) = read_list(&mut BufReader::new(File::from(adopt(list_fd)?)))?;
        let mut roles = Vec::new();
        for (role, fd) in header.descriptors {
            roles.push((role, adopt(fd)?));
        }
        let mut connections = Vec::with_capacity(listed.len());
        for ListedConnection { fd, peer, state, input, output } in listed {
            let transport = DetachedConnection { socket: adopt(fd)?, peer, input, output };
            connections.push(ExportedConnection { transport, state });
        }
        let mut take = |wanted: &str| {
            roles.extract_if(.., |(role, _)| role.as_str() == wanted).next().map(|(_, fd)| File::from(fd))
        };
        let (file, directory, previous) =
            (take(ROOT_FILE_ROLE), take(ROOT_DIRECTORY_ROLE), take(PREVIOUS_PROGRAM_ROLE));
        failpoint("upgrade: list read");
        Ok(Self {
            summary: header.summary,
            root: file.map(|file| ReservedDataRoot::inherit(header.root.into(), file, directory)),
            previous: previous.map(|file| Executable { file, arguments: header.previous }),
            listeners: Arc::new(RetainedListeners::from_descriptors(roles)?),
            connections,
        })
    }
}

/// Takes ownership of a descriptor that the previous program left open, and closes it at the next `execve`.
fn adopt(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: these calls take no pointers. An inherited descriptor lacks `FD_CLOEXEC`, which this program sets on all
    // that it opens or adopts, so nothing else owns it.
    unsafe {
        if libc::fcntl(fd, libc::F_GETFD) != 0 || libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) != 0 {
            return Err(io::Error::other(format!("descriptor {fd} was not inherited")));
        }
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Names the process after its program. The kernel has named it after the number of the program's descriptor.
fn restore_process_name() {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let Some(name) = path.file_name().and_then(|name| CString::new(name.as_bytes()).ok()) {
        // SAFETY: the name is a valid C string, of which the kernel copies a prefix.
        unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
    }
}
