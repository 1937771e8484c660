//! The handover list, which one program writes and another version of it reads.
//!
//! Integers are little-endian, and a field is a `u32` length and that many bytes.
//!
//! | Part | Contents |
//! |---|---|
//! | prefix | [`MAGIC`], then [`LIST_VERSION`] as `u32` |
//! | header | a field with a [`ListHeader`] as JSON |
//! | each connection | its descriptor as `i32`, then four fields: a [`ListedState`] as JSON, target, input, output |
//!
//! The version covers this layout and the header, and the check of an upgrade refuses one that the new program does not
//! know. Members may be added to the JSON. A change to the meaning of a session needs a new [`ListedState`] variant: a
//! program that does not know the variant closes that connection with 1012.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;

use serde::{Deserialize, Serialize};
use streamcast_auth::PrincipalIdentity;
use streamcast_proto::{PublisherProcessIdentity, json, push_close_frame};
use streamcast_session::{ExportedSession, ExportedState, SessionPosition, UPGRADE_CLOSE};

const MAGIC: [u8; 8] = *b"SCUPGRAD";

/// Version of the list that this program writes and reads.
pub(super) const LIST_VERSION: u32 = 1;

/// The facts about an upgrade that are not descriptors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UpgradeSummary {
    pub id: String,
    /// Start of the pause, in microseconds since the Unix epoch.
    pub paused_us: i64,
    /// Time over which connections are closed; `None` for the default.
    pub spread_ms: Option<u64>,
    /// A checksum, by stream name, of what the greetings have announced.
    pub streams: BTreeMap<String, u32>,
    /// Connections that were ended without a close frame.
    pub dropped: usize,
    /// The failure that kept the new program from taking over.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListHeader {
    pub summary: UpgradeSummary,
    /// Canonical path of the locked data root.
    pub root: OsString,
    /// Command line of the previous program.
    pub previous: Vec<OsString>,
    /// The descriptors other than connections, each with its role. The reader closes those of unknown roles.
    pub descriptors: Vec<(String, RawFd)>,
    pub connections: usize,
}

/// One connection of a list. `B` is a byte buffer or a reference to one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ListedConnection<B> {
    pub fd: RawFd,
    pub peer: Option<SocketAddr>,
    pub state: ExportedState,
    pub input: B,
    pub output: B,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ListedState {
    Accepted {
        peer: Option<SocketAddr>,
    },
    Closing {},
    SessionV1 {
        peer: Option<SocketAddr>,
        client: Option<IpAddr>,
        principal: Option<Box<PrincipalIdentity>>,
        run_id: u64,
        run_after: Option<u64>,
        is_greeted: bool,
        next_offset: Option<i64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since_us: Option<i64>,
        until_us: Option<i64>,
    },
}

impl ListedState {
    fn of(state: &ExportedState, peer: Option<SocketAddr>) -> (Self, &[u8]) {
        let session = match state {
            ExportedState::Accepted => return (Self::Accepted { peer }, [].as_slice()),
            ExportedState::Closing => return (Self::Closing {}, [].as_slice()),
            ExportedState::Open(session) => session,
        };
        let SessionPosition { next_offset, since_us, until_us } = session.position.unwrap_or_default();
        let listed = Self::SessionV1 {
            peer,
            client: session.client,
            principal: session.principal.clone().map(Box::new),
            run_id: session.run.id,
            run_after: session.run.after,
            is_greeted: session.position.is_some(),
            next_offset,
            since_us,
            until_us,
        };
        (listed, session.target.as_slice())
    }

    fn into_state(self, target: Vec<u8>) -> (ExportedState, Option<SocketAddr>) {
        match self {
            Self::Accepted { peer } => (ExportedState::Accepted, peer),
            Self::Closing {} => (ExportedState::Closing, None),
            Self::SessionV1 {
                peer,
                client,
                principal,
                run_id,
                run_after,
                is_greeted,
                next_offset,
                since_us,
                until_us,
            } => {
                let run = PublisherProcessIdentity { id: run_id, after: run_after };
                let principal = principal.map(|identity| *identity);
                let position = is_greeted.then_some(SessionPosition { next_offset, since_us, until_us });
                (ExportedState::Open(Box::new(ExportedSession { target, run, principal, client, position })), peer)
            }
        }
    }
}

/// Writes a list. There must be `header.connections` connections.
pub(super) fn write_list<B: AsRef<[u8]>>(
    out: &mut impl Write,
    header: &ListHeader,
    connections: impl Iterator<Item = ListedConnection<B>>,
) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&LIST_VERSION.to_le_bytes())?;
    write_field(out, &serde_json::to_vec(header)?)?;
    for ListedConnection { fd, peer, state, input, output } in connections {
        let (listed, target) = ListedState::of(&state, peer);
        out.write_all(&fd.to_le_bytes())?;
        for field in [&serde_json::to_vec(&listed)?[..], target, input.as_ref(), output.as_ref()] {
            write_field(out, field)?;
        }
    }
    out.flush()
}

/// Reads a list. Its descriptors are distinct, and above those of the standard streams.
pub(super) fn read_list(list: &mut impl Read) -> io::Result<(ListHeader, Vec<ListedConnection<Vec<u8>>>)> {
    if read_array::<8>(list)? != MAGIC || u32::from_le_bytes(read_array(list)?) != LIST_VERSION {
        return Err(io::Error::other("unknown format or version"));
    }
    let header: ListHeader = json::deserialize(&read_field(list)?)?;
    let mut connections = Vec::new();
    while connections.len() < header.connections {
        let fd = RawFd::from_le_bytes(read_array(list)?);
        let (listed, target) = (read_field(list)?, read_field(list)?);
        let (input, mut output) = (read_field(list)?, read_field(list)?);
        let listed = json::deserialize(&listed).unwrap_or_else(|_| {
            push_close_frame(&mut output, UPGRADE_CLOSE.0, UPGRADE_CLOSE.1);
            ListedState::Closing {}
        });
        let (state, peer) = listed.into_state(target);
        connections.push(ListedConnection { fd, peer, state, input, output });
    }
    let mut seen = HashSet::new();
    let mut all = header.descriptors.iter().map(|(_, fd)| *fd).chain(connections.iter().map(|it| it.fd));
    match all.find(|fd| *fd <= libc::STDERR_FILENO || !seen.insert(*fd)) {
        Some(fd) => Err(io::Error::other(format!("descriptor {fd} is invalid or repeated"))),
        None => Ok((header, connections)),
    }
}

fn write_field(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
    out.write_all(bytes)
}

fn read_array<const N: usize>(list: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    list.read_exact(&mut bytes).map(|()| bytes)
}

/// Reads a field. Memory grows with the bytes that exist, not with the stated length.
fn read_field(list: &mut impl Read) -> io::Result<Vec<u8>> {
    let (length, mut bytes) = (u32::from_le_bytes(read_array(list)?), Vec::new());
    match list.by_ref().take(length.into()).read_to_end(&mut bytes)? == length as usize {
        true => Ok(bytes),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    type List = (ListHeader, Vec<ListedConnection<Vec<u8>>>);

    fn encode((header, connections): &List) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_list(&mut bytes, header, connections.iter().cloned()).unwrap();
        bytes
    }

    fn any_state() -> impl Strategy<Value = ExportedState> {
        let session = any::<(Vec<u8>, u64, Option<u64>, bool, Option<IpAddr>, Option<[Option<i64>; 3]>)>();
        let open = session.prop_map(|(target, id, after, has_principal, client, position)| {
            let position =
                position.map(|[next_offset, since_us, until_us]| SessionPosition { next_offset, since_us, until_us });
            let (run, principal) =
                (PublisherProcessIdentity { id, after }, has_principal.then(PrincipalIdentity::public));
            ExportedState::Open(Box::new(ExportedSession { target, run, principal, client, position }))
        });
        prop_oneof![Just(ExportedState::Accepted), Just(ExportedState::Closing), open]
    }

    fn any_list() -> impl Strategy<Value = List> {
        let connection = (any_state(), any::<(Option<(IpAddr, u16)>, Vec<u8>, Vec<u8>)>());
        (any::<(String, i64)>(), vec(connection, 0..5)).prop_map(|((id, paused_us), connections)| {
            let header = ListHeader {
                summary: UpgradeSummary { id, paused_us, ..UpgradeSummary::default() },
                descriptors: vec![("listener".to_owned(), 3)],
                connections: connections.len(),
                ..ListHeader::default()
            };
            let connections = (4..).zip(connections).map(|(fd, (state, (peer, input, output)))| {
                let peer = peer.map(SocketAddr::from).filter(|_| state != ExportedState::Closing);
                ListedConnection { fd, peer, state, input, output }
            });
            (header, connections.collect())
        })
    }

    proptest! {
        #[test]
        fn list_round_trips_and_no_prefix_is_accepted(list in any_list(), cut: Index) {
            let bytes = encode(&list);
            prop_assert_eq!(read_list(&mut &bytes[..]).unwrap(), list);
            prop_assert!(read_list(&mut &bytes[..cut.index(bytes.len())]).is_err());
        }

        #[test]
        fn corrupt_list_never_yields_a_descriptor_twice(list in any_list(), edits in vec((any::<Index>(), 0..9_u8), 1..4)) {
            let mut bytes = encode(&list);
            for (at, byte) in edits {
                *at.get_mut(&mut bytes) = byte;
            }
            if let Ok((header, connections)) = read_list(&mut &bytes[..]) {
                let fds = header.descriptors.iter().map(|it| it.1).chain(connections.iter().map(|it| it.fd));
                let distinct: HashSet<_> = fds.filter(|fd| *fd > 2).collect();
                prop_assert_eq!(distinct.len(), header.descriptors.len() + connections.len());
            }
        }
    }

    /// A list of version 1 with one connection. Later programs must still read it.
    fn version_1(fd: RawFd, state: &str) -> Vec<u8> {
        let mut bytes = b"SCUPGRAD\x01\0\0\0".to_vec();
        let header = r#"{"summary":{"id":"u","later":1},"root":{"Unix":[47]},"previous":[],
            "descriptors":[["listener",3]],"connections":1}"#;
        write_field(&mut bytes, header.as_bytes()).unwrap();
        bytes.extend(fd.to_le_bytes());
        [state, "/r", "in", "out"].iter().for_each(|field| write_field(&mut bytes, field.as_bytes()).unwrap());
        bytes
    }

    #[test]
    fn version_1_is_read() {
        let state = r#"{"session_v1":{"run_id":7,"is_greeted":true,"next_offset":5,"later":1,
            "principal":{"name":"public","expires":null,"method":"Unauthenticated"}}}"#;
        let (header, connections) = read_list(&mut &version_1(4, state)[..]).unwrap();
        let expected = ExportedSession {
            target: b"/r".to_vec(),
            run: PublisherProcessIdentity { id: 7, after: None },
            principal: Some(PrincipalIdentity::public()),
            client: None,
            position: Some(SessionPosition { next_offset: Some(5), since_us: None, until_us: None }),
        };
        assert_eq!((&*header.summary.id, &connections[0].state), ("u", &ExportedState::Open(Box::new(expected))));
        for fd in [-1, 2, 3] {
            assert!(read_list(&mut &version_1(fd, state)[..]).is_err(), "{fd}");
        }
    }

    #[test]
    fn unknown_session_is_closed_and_unknown_list_is_refused() {
        let mut bytes = version_1(4, r#"{"session_v9":{}}"#);
        let (_, connections) = read_list(&mut &bytes[..]).unwrap();
        assert_eq!(connections[0].state, ExportedState::Closing);
        assert_eq!(connections[0].output, b"out\x88\x11\x03\xf4broker upgraded");
        bytes[MAGIC.len()] += 1;
        assert!(read_list(&mut &bytes[..]).is_err());
    }
}
