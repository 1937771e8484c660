//! Who is let in on a shard, and for how long.

use std::any::Any;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use streamcast_auth::{Action, Gate, Glance, Pass, RequestHead, Resource, without_ticket};
use streamcast_proto::wire::{CloseReason, target};
use streamcast_shards::{Admission, Command, ConnId, Engine, Pass as Attached, UpgradeHead};

use super::app::{Session, SessionApp};
use super::remote::Remote;

/// The passes of a shard's open connections; none where no policy is.
#[derive(Default)]
pub(super) struct Passes {
    held: HashMap<ConnId, Held>,
    /// Those that came since the last look. The policy may have changed between the moment they were given and that of
    /// their connection.
    new: Vec<ConnId>,
    /// Connections whose credentials have just been checked, and that are judged again.
    pub(super) checked: HashSet<ConnId>,
    /// Those that end by themselves, in the order they do.
    expiring: BTreeMap<(SystemTime, u64), ConnId>,
    /// The policy under which all of them were looked at last.
    generation: u64,
}

struct Held {
    pass: Arc<Pass>,
    /// As it is in `expiring`.
    ends: Option<SystemTime>,
}

impl Passes {
    /// Remembers the pass that came with an upgrade.
    pub(super) fn keep(&mut self, id: ConnId, head: &UpgradeHead) {
        let attached = head.pass.as_ref().and_then(|pass| Arc::clone(&pass.0).downcast::<Pass>().ok());
        let Some(pass) = attached else { return };
        self.held.insert(id, Held { pass, ends: None });
        self.new.push(id);
    }

    /// Whether a connection could have been let in for this stream as well, and so may hear of it.
    pub(super) fn covers(&self, id: ConnId, stream: &str) -> bool {
        self.held.get(&id).is_none_or(|Held { pass, .. }| pass.principal.allows(pass.action, Resource::Stream(stream)))
    }

    /// Forgets the pass of a connection that is gone.
    pub(super) fn forget(&mut self, id: ConnId) {
        if let Some(ends) = self.held.remove(&id).and_then(|held| held.ends) {
            self.expiring.remove(&(ends, id.to_word()));
        }
    }

    /// The connections whose passes have ended: in time, or with the policy they were given under.
    pub(super) fn ended(&mut self, gate: &Gate, now: SystemTime) -> Vec<ConnId> {
        let generation = gate.generation();
        let mut unsure = std::mem::take(&mut self.new);
        if generation != self.generation {
            self.generation = generation;
            unsure = self.held.keys().copied().collect();
        }
        for id in unsure {
            self.look_at(gate, id);
        }
        let mut ended = Vec::new();
        while let Some(entry) = self.expiring.first_entry() {
            if entry.key().0 > now {
                break;
            }
            ended.push(entry.remove());
        }
        ended
    }

    /// Notes when a pass ends under the present policy, which may be now.
    fn look_at(&mut self, gate: &Gate, id: ConnId) {
        let Some(held) = self.held.get_mut(&id) else { return };
        let ends = gate.renewed(&held.pass).map_or(Some(SystemTime::UNIX_EPOCH), |principal| principal.expires());
        if ends == held.ends {
            return;
        }
        if let Some(before) = std::mem::replace(&mut held.ends, ends) {
            self.expiring.remove(&(before, id.to_word()));
        }
        if let Some(ends) = ends {
            self.expiring.insert((ends, id.to_word()), id);
        }
    }
}

/// A pass as it is attached to an upgrade.
#[must_use]
pub fn attach(pass: Pass) -> Attached {
    let pass: Arc<dyn Any + Send + Sync> = Arc::new(pass);
    Attached(pass)
}

impl SessionApp {
    /// Decides about an upgrade without waiting: what takes longer is done elsewhere and asked for again.
    pub(super) fn judge(&mut self, engine: &Engine<Session>, id: ConnId, head: &mut UpgradeHead) -> Admission {
        let gate = &self.links.gate;
        if !gate.has_policy() {
            return Admission::Open;
        }
        let fields = head.headers.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
        // One that has been reset has none, and its guess would be counted for nobody.
        let peer @ Some(_) = engine.peer_address(id).map(|address| address.ip()) else { return Admission::HandOver };
        let has_waited = self.passes.checked.remove(&id);
        match gate.glance(&RequestHead { has_waited, ..RequestHead::new("GET", &head.target, fields, peer) }) {
            Glance::Known(principal) => {
                let (stream, publish) = target::wanted(&head.target);
                let action = if publish { Action::DataPublish } else { Action::DataRead };
                if !principal.allows(action, Resource::Stream(&stream)) {
                    return Admission::HandOver;
                }
                head.target = without_ticket(&head.target);
                head.pass = Some(attach(Pass { principal, action, stream }));
                Admission::Open
            }
            Glance::Check(check) => {
                let inbox = self.links.inboxes[self.links.shard].clone();
                let told = move || inbox.send(Command::App(Remote::Checked { conn: id }), 0);
                if gate.check(check, told) { Admission::Wait } else { Admission::HandOver }
            }
            Glance::Elsewhere => Admission::HandOver,
        }
    }

    /// Sends home those whose passes have ended.
    pub(super) fn end_passes(&mut self, engine: &mut Engine<Session>) {
        // What is left has gone meanwhile, or is checked once more.
        self.passes.checked.clear();
        for id in self.passes.ended(&self.links.gate, SystemTime::now()) {
            match engine.session(id) {
                Some(Session::Publisher(_)) => self.end_publisher(engine, id, CloseReason::CredentialsExpired),
                _ => self.close(engine, id, &CloseReason::CredentialsExpired),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use streamcast_auth::{Grants, PolicySources, Principal};

    use super::*;

    fn head(expires: Option<SystemTime>) -> UpgradeHead {
        let principal = Principal::new("p", Grants::all(), expires);
        let pass = attach(Pass { principal, action: Action::DataRead, stream: "r".to_owned() });
        UpgradeHead { target: b"/r".to_vec(), headers: Vec::new(), pass: Some(pass), extension: None }
    }

    #[test]
    fn passes_end_at_their_time_unless_their_connection_is_gone() {
        let (mut passes, gate, now) = (Passes::default(), Gate::public(), SystemTime::now());
        let id = |index| ConnId { index, generation: 1 };
        let later = now + Duration::from_secs(5);
        passes.keep(id(0), &head(None));
        passes.keep(id(1), &head(Some(later)));
        passes.keep(id(2), &head(Some(later)));
        passes.keep(id(3), &UpgradeHead { pass: None, ..head(None) });
        passes.forget(id(2));
        assert_eq!(passes.held.len(), 2);
        assert!(passes.ended(&gate, later - Duration::from_secs(1)).is_empty());
        assert_eq!(passes.ended(&gate, later), [id(1)]);
        assert!(passes.ended(&gate, later).is_empty());
        passes.forget(id(1));
        passes.forget(id(0));
        assert!(passes.held.is_empty() && passes.expiring.is_empty());
    }

    #[test]
    fn a_pass_that_is_given_before_a_policy_and_comes_after_it_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("policy.toml");
        std::fs::write(&path, "[anonymous.grants]\n\"data.read\" = \"r\"\n").expect("written");
        let gate = Gate::open(
            &PolicySources { policy: Some(path.clone()), keys: None },
            || (),
            &streamcast_sys::telemetry::Vitals::default(),
        )
        .expect("a policy");
        let Glance::Known(principal) = gate.glance(&RequestHead::new("GET", b"/r", [].into_iter(), None)) else {
            panic!("nobody is let in")
        };
        let given = || {
            let pass = Pass { principal: principal.clone(), action: Action::DataRead, stream: "r".to_owned() };
            UpgradeHead { pass: Some(attach(pass)), ..head(None) }
        };
        let (mut passes, now) = (Passes::default(), SystemTime::now());
        let id = |index| ConnId { index, generation: 1 };
        passes.keep(id(0), &given());
        assert!(passes.ended(&gate, now).is_empty());
        std::fs::write(&path, "").expect("written");
        gate.reload().expect("another policy");
        assert_eq!(passes.ended(&gate, now), [id(0)]);
        passes.keep(id(1), &given());
        assert_eq!(passes.ended(&gate, now), [id(1)]);
        assert!(passes.ended(&gate, now).is_empty());
    }
}
