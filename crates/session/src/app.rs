//! The application of a shard: routes connections to publisher and subscriber sessions and messages from
//! other cores to both.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_auth::Gate;
use streamcast_journal::reader::ReaderHandle;
use streamcast_journal::{Append, Job, JobSender};
use streamcast_proto::frame;
use streamcast_proto::schema::RowIndex;
use streamcast_proto::wire::close::MAX_REASON_BYTES;
use streamcast_proto::wire::{BadTarget, CloseReason, FrameParser, RUN_HEADER, Run, Target, target};
use streamcast_shards::inbound::Violation;
use streamcast_shards::inbox::InboxSender;
use streamcast_shards::{Admission, App, Command, ConnId, Ended, Engine, Lagging, UpgradeHead, extension};
use streamcast_sys::telemetry::{CloseCause, Reminder, ShardCounters, Telemetry};

use super::filter_room::FilterRoom;
use super::hub::{Hub, Interest};
use super::outbox::Outbox;
use super::passes::Passes;
use super::publisher::Publisher;
use super::remote::{LIVE_ORIGIN_NONE, Remote, Token};
use super::served::{Catalog, CatalogCell, ServedStream};
use super::subscriber::{STALLED, Subscriber};

/// A turn longer than this is counted as a stall.
const STALL: Duration = Duration::from_millis(10);

/// The most of its feed that a subscriber still gets when its stream stops: a full transaction. Its close has to arrive in time.
const LAST_BYTES: u64 = 8 << 20;

/// Where the sessions of a shard reach the other cores.
pub struct Links {
    /// The shard's place among its peers.
    pub shard: usize,
    /// The streams.
    pub catalog: Arc<CatalogCell>,
    /// The writer.
    pub jobs: JobSender,
    /// Whether the writer is on the shard's core.
    pub shares_core: bool,
    /// The readers.
    pub readers: ReaderHandle,
    /// Every shard's inbox, this one's included.
    pub inboxes: Vec<InboxSender<Command<Remote>>>,
    /// Who is let in.
    pub gate: Gate,
    /// Whether subscribers get compressed frames if they offer to take them.
    pub compression: bool,
    /// Memory for the filters of all subscribers of the shard, in bytes.
    pub max_shard_filter_bytes: u64,
    /// Counters.
    pub telemetry: Arc<Telemetry>,
}

/// State of one connection.
pub enum Session {
    /// Upgraded, not yet routed.
    Opening(Box<(Result<Target, BadTarget>, Run)>),
    /// Sends rows.
    Publisher(Box<Publisher>),
    /// Gets rows.
    Subscriber(Box<Subscriber>),
    /// Refused: the close is on its way.
    Refused,
    /// The same for a subscriber that was dropped before, and counted as closed then.
    Dropped,
}

impl Session {
    fn is_dropped(&self) -> bool {
        matches!(self, Self::Subscriber(subscriber) if subscriber.is_dropped) || matches!(self, Self::Dropped)
    }
}

/// The sessions of one shard.
pub struct SessionApp {
    pub(super) links: Links,
    /// The streams as this shard last saw them; every one has its hub.
    pub(super) catalog: Arc<Catalog>,
    catalog_version: u64,
    /// How many erasures the broker had made when the shard last looked.
    pub(super) erasures_seen: u64,
    /// Whether the broker ends, and has no time for the blocks that still wait.
    pub(super) has_given_up: bool,
    pub(super) hubs: Vec<Hub>,
    /// The streams whose hubs may have something [to do at an alarm](Hub::is_timed).
    pub(super) timed: BTreeSet<u32>,
    pub(super) filter_room: FilterRoom,
    pub(super) parser: FrameParser,
    pub(super) index: RowIndex,
    /// Replies are put together here.
    pub(super) scratch: Vec<u8>,
    pub(super) stopping: bool,
    pub(super) passes: Passes,
    /// Live-only streams that this shard is in [arrears](super::arrears) with.
    pub(super) in_arrears: Vec<u32>,
    /// Bytes of conflated rows that waited when the last second began.
    conflated_bytes: u64,
    /// Of subscribers that find a message too large.
    too_large: Reminder,
    outbox: Outbox,
}

impl SessionApp {
    /// No connection yet.
    #[must_use]
    pub fn new(links: Links) -> Self {
        let catalog = links.catalog.current();
        let mut app = Self {
            filter_room: FilterRoom::new(links.max_shard_filter_bytes),
            outbox: Outbox::new(links.shares_core),
            links,
            catalog,
            catalog_version: 0,
            erasures_seen: 0,
            has_given_up: false,
            hubs: Vec::new(),
            timed: BTreeSet::new(),
            parser: FrameParser::new(),
            index: RowIndex::new(),
            scratch: Vec::new(),
            stopping: false,
            passes: Passes::default(),
            too_large: Reminder::default(),
            in_arrears: Vec::new(),
            conflated_bytes: 0,
        };
        app.look_up();
        app
    }

    /// Sees streams that have come or gone.
    fn look_up(&mut self) {
        if self.links.catalog.refresh(&mut self.catalog_version, &mut self.catalog) {
            let (known, new) = self.catalog.places().split_at(self.hubs.len());
            for (hub, stream) in self.hubs.iter_mut().zip(known).filter(|(hub, it)| !Arc::ptr_eq(&hub.stream, it)) {
                hub.stream = Arc::clone(stream);
            }
            self.hubs.extend(new.iter().map(|stream| Hub::new(Arc::clone(stream))));
        }
    }

    pub(super) fn token(&self, conn: ConnId) -> u64 {
        Token { shard: self.links.shard, conn }.to_word()
    }

    /// Queues a job for the writer; it goes with the next turn, or at once where there are many.
    pub(super) fn job(&mut self, engine: &mut Engine<Session>, job: Job) {
        if self.outbox.push(job) {
            self.hand_over();
        } else {
            engine.wake_flush();
        }
    }

    /// Queues a frame together with the one before it; see [`Outbox::merge`].
    #[expect(
        clippy::result_large_err,
        reason = "it is given back as it came; a box would be an allocation for each frame"
    )]
    pub(super) fn merge(&mut self, append: Append) -> Result<(), Append> {
        if self.outbox.merge(append)? {
            self.hand_over();
        }
        Ok(())
    }

    /// Gives the writer the jobs that are there.
    fn hand_over(&mut self) {
        let jobs = self.outbox.take();
        if jobs.is_empty() {
            return;
        }
        if let Err(jobs) = self.links.jobs.send_all(jobs) {
            // The writer ends only after the shards have closed their publishers; nothing is answered then.
            jobs.into_iter().for_each(|job| self.forget(job));
        }
    }

    pub(super) fn counters(&self) -> &ShardCounters {
        &self.links.telemetry.shards[self.links.shard]
    }

    pub(super) fn count_closed(&self, cause: CloseCause) {
        self.counters().closed_total[cause as usize].fetch_add(1, Relaxed);
    }

    /// Closes with a reason of the table in wire.md section 9.1.
    pub(super) fn close(&self, engine: &mut Engine<Session>, id: ConnId, reason: &CloseReason) {
        engine.close(id, reason.code(), &reason.reason());
    }

    /// Refuses a connection in place of its greeting.
    pub(super) fn refuse(&mut self, engine: &mut Engine<Session>, id: ConnId, reason: &CloseReason) {
        self.end_session(engine, id);
        self.close(engine, id, reason);
    }

    /// Leaves a connection nothing but its close; gives what it had if it was a subscriber.
    fn end_session(&mut self, engine: &mut Engine<Session>, id: ConnId) -> Option<Box<Subscriber>> {
        let session = engine.session(id)?;
        let ended = if session.is_dropped() { Session::Dropped } else { Session::Refused };
        let Session::Subscriber(subscriber) = std::mem::replace(session, ended) else { return None };
        self.hubs[subscriber.stream().index as usize].subscribers.remove(&id);
        Some(subscriber)
    }

    /// Finds the stream a target names, in the order of wire.md section 1.2.
    fn route(&self, id: ConnId, target: &Target) -> Result<Arc<ServedStream>, CloseReason> {
        if let Some(stream) = self.catalog.find(&target.name) {
            return Ok(Arc::clone(stream));
        }
        if self.catalog.holds(&target.name) {
            return Err(CloseReason::StreamStopping);
        }
        if !target::is_managed_name(&target.name) {
            let detail =
                if target.name.is_empty() { "the address names no stream" } else { "this is not a stream's name" };
            return Err(CloseReason::BadRequest { detail: detail.to_owned() });
        }
        let names = self.catalog.listed_names.iter().filter(|name| self.passes.covers(id, name));
        // So many do not fit, and are left out like any more.
        let serves = self.catalog.bounds.tells_names.then(|| names.take(MAX_REASON_BYTES).cloned().collect());
        Err(CloseReason::NoSuchStream { serves })
    }

    fn begin(
        &mut self,
        engine: &mut Engine<Session>,
        id: ConnId,
        (parsed, run): (Result<Target, BadTarget>, Run),
    ) -> Result<(), CloseReason> {
        if self.stopping {
            return Err(CloseReason::StreamStopping);
        }
        let target = parsed.map_err(|bad| CloseReason::BadRequest { detail: bad.detail })?;
        let stream = self.route(id, &target)?;
        if target.publish {
            if let Some((at_us, end_offset)) = stream.retired {
                return Err(CloseReason::StreamRetired { at_us, end_offset });
            }
            self.begin_publisher(engine, id, stream, target.publisher, run)
        } else {
            self.begin_subscriber(engine, id, stream, target)
        }
    }

    /// Asks for a stream's blocks, unless they come already.
    pub(super) fn want_blocks(&mut self, engine: &mut Engine<Session>, stream: u32) {
        let shard = self.links.shard;
        let hub = &mut self.hubs[stream as usize];
        if hub.interest != Interest::Off {
            return;
        }
        hub.interest = Interest::Asked;
        if hub.stream.durable() {
            self.job(engine, Job::Note(u64::from(stream), shard as u64, 1));
        } else if hub.stream.home_shard == shard {
            self.interested(engine, stream, None);
        } else {
            self.tell(self.hubs[stream as usize].stream.home_shard, Remote::Interest { stream, shard, on: true }, 0);
        }
    }

    pub(super) fn tell(&self, shard: usize, message: Remote, bytes: usize) {
        self.links.inboxes[shard].send(Command::App(message), bytes);
    }

    fn interested(&mut self, engine: &mut Engine<Session>, stream: u32, end_offset: Option<i64>) {
        let hub = &mut self.hubs[stream as usize];
        hub.interest = Interest::On;
        hub.frontier = end_offset;
        self.attach_waiting(engine, stream);
    }

    pub(super) fn lagging(&mut self, engine: &mut Engine<Session>, lagging: Vec<Lagging>) {
        for lagging in lagging {
            self.subscriber_lags(engine, lagging);
        }
    }

    /// Sends the conflated rows of a stream that wait: who leaves a feed counts on what is in it.
    pub(super) fn send_conflated(&mut self, engine: &mut Engine<Session>, stream: u32) {
        if let Some(hub) = self.hubs.get_mut(stream as usize) {
            let lagging = hub.send_conflated(engine, true);
            self.lagging(engine, lagging);
        }
    }

    fn stop_publishers(&mut self, engine: &mut Engine<Session>, stream: Option<u32>) {
        if stream.is_none() {
            self.stopping = true;
            engine.hurry_heads();
        }
        for id in engine.open_connections() {
            if let Some(Session::Publisher(publisher)) = engine.session(id)
                && stream.is_none_or(|stream| publisher.stream.index == stream)
            {
                self.end_publisher(engine, id, CloseReason::StreamStopping);
            }
        }
        self.hand_over();
    }

    /// Closes subscribers; those that keep up get the last rows before.
    fn stop_subscribers(&mut self, engine: &mut Engine<Session>, stream: Option<u32>) {
        let of = |served: &ServedStream| stream.is_none_or(|stream| served.index == stream);
        let mut subscribers = Vec::new();
        for stream in 0..self.hubs.len() {
            if of(&self.hubs[stream].stream) {
                self.send_conflated(engine, stream as u32);
                subscribers.extend(self.hubs[stream].subscribers.iter().copied());
            }
        }
        let takes_back = stream.and_then(|stream| self.hubs.get(stream as usize)).is_some_and(|it| it.stream.durable());
        for id in subscribers {
            if takes_back {
                // Whoever was dropped hears of no erasure from here on, and may take minutes for its last rows.
                engine.take_back_accepted(id);
            }
            if engine.is_closing(id) {
                continue;
            }
            let reads = !engine.is_stuck(id, STALLED);
            // The socket of a far peer is full with the last batch, however fast it reads.
            let behind = engine.owed_bytes(id).or_else(|| engine.far_behind_bytes(id).filter(|_| reads));
            let keeps_up = behind.is_some_and(|bytes| bytes <= LAST_BYTES);
            if let Some(mut subscriber) = self.end_session(engine, id) {
                // One that was dropped in its replay has not been told yet.
                let reason = if subscriber.is_dropped { subscriber.too_slow() } else { CloseReason::StreamStopping };
                // Conflated rows that waited for their time have just been sent. Without a log nobody can come back for the rest.
                if keeps_up || subscriber.conflates() || (reads && !subscriber.stream().durable()) {
                    engine.close_behind_feed(id, reason.code(), &reason.reason());
                } else {
                    self.close(engine, id, &reason);
                }
                subscriber.leaves_stream();
            }
        }
        for session in engine.closing_sessions() {
            match session {
                Session::Subscriber(subscriber) if of(subscriber.stream()) => subscriber.leaves_stream(),
                Session::Publisher(publisher) if of(&publisher.stream) => publisher.leaves_stream(),
                _ => {}
            }
        }
    }
}

fn cause_of(ended: Ended) -> CloseCause {
    match ended {
        Ended::Peer | Ended::HandedOver => CloseCause::Peer,
        Ended::TimedOut => CloseCause::Keepalive,
        Ended::Closed(1011) => CloseCause::Failed,
        Ended::Closed(1001) => CloseCause::Stopping,
        Ended::Closed(1013) => CloseCause::Unfinished,
        Ended::Closed(4409) => CloseCause::Superseded,
        Ended::Closed(4429) => CloseCause::TooSlow,
        Ended::Closed(1002 | 1007 | 1009) => CloseCause::Protocol,
        Ended::Closed(code) if code >= 4400 => CloseCause::Refused,
        Ended::Closed(_) => CloseCause::Peer,
    }
}

impl App for SessionApp {
    type Session = Session;
    type Remote = Remote;

    fn admit(&mut self, engine: &mut Engine<Session>, id: ConnId, head: &mut UpgradeHead) -> Admission {
        let admission = self.judge(engine, id, head);
        if self.links.compression && matches!(admission, Admission::Open) && !target::wanted(&head.target).1 {
            head.extension = extension::agree(head.values("sec-websocket-extensions"));
        }
        admission
    }

    fn opened(&mut self, _: &mut Engine<Session>, id: ConnId, head: &UpgradeHead) -> Session {
        self.passes.keep(id, head);
        let run = head.values(RUN_HEADER).find_map(Run::parse).unwrap_or_default();
        Session::Opening(Box::new((target::parse(&head.target), run)))
    }

    fn started(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        self.look_up();
        engine.limit_messages(id, self.catalog.bounds.transport_max_bytes as usize);
        let Some(session) = engine.session(id) else { return };
        let Session::Opening(parsed) = std::mem::replace(session, Session::Refused) else { return };
        if let Err(reason) = self.begin(engine, id, *parsed) {
            self.refuse(engine, id, &reason);
        }
    }

    fn message(&mut self, engine: &mut Engine<Session>, id: ConnId, payload: &mut [u8], _text: bool) {
        // What a subscriber sends is read and discarded (wire.md section 1.1).
        if matches!(engine.session(id), Some(Session::Publisher(_))) {
            self.publish(engine, id, payload);
        }
    }

    fn violation(&mut self, engine: &mut Engine<Session>, id: ConnId, violation: Violation) {
        let reason = match violation {
            Violation::Protocol(what) => {
                tracing::debug!(what, "a peer broke the protocol");
                CloseReason::ProtocolError
            }
            Violation::NotUtf8 => CloseReason::InvalidUtf8,
            Violation::Unfinished => CloseReason::Unfinished,
            Violation::TooBig { size_bytes } => match engine.session(id) {
                Some(Session::Publisher(publisher)) => self.too_big(&publisher.stream, size_bytes),
                _ => CloseReason::FrameTooLarge,
            },
        };
        match engine.session(id) {
            Some(Session::Publisher(_)) => self.end_publisher(engine, id, reason),
            _ => self.close(engine, id, &reason),
        }
    }

    fn peer_closed(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        // An inbox comes back to the same row for ever, and tells nobody.
        if engine.peer_close_code(id) == Some(1009)
            && let Some(Session::Subscriber(subscriber)) = engine.session(id)
            && self.too_large.is_due(Instant::now())
        {
            let stream = subscriber.stream().name.as_str();
            tracing::warn!(
                stream,
                "a subscriber has left because a row is too large for it (1009); it needs a larger max_size"
            );
        }
        match engine.session(id) {
            Some(Session::Publisher(_)) => self.publisher_leaves(engine, id),
            _ => engine.echo_close(id),
        }
    }

    fn closed(&mut self, engine: &mut Engine<Session>, id: ConnId, session: Session, ended: Ended) {
        self.passes.forget(id);
        if !session.is_dropped() {
            self.count_closed(cause_of(ended));
        }
        match session {
            Session::Publisher(publisher) => self.publisher_gone(engine, id, *publisher),
            Session::Subscriber(mut subscriber) => {
                self.hubs[subscriber.stream().index as usize].subscribers.remove(&id);
                subscriber.leaves_stream();
            }
            Session::Opening(_) | Session::Refused | Session::Dropped => {}
        }
    }

    fn resumed(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        self.unstash(engine, id);
    }

    fn drained(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        self.next_page(engine, id);
    }

    fn remote(&mut self, engine: &mut Engine<Session>, message: Remote) {
        self.look_up();
        match message {
            Remote::Commit { blocks, outcomes } => {
                for (stream, block) in blocks {
                    let Some(is_durable) = self.hubs.get(stream as usize).map(|hub| hub.stream.durable()) else {
                        continue;
                    };
                    if is_durable {
                        self.offer(engine, stream, &block);
                    } else {
                        self.append(engine, stream, &block);
                        self.note_arrears(engine, stream, block.frames.len());
                        self.pay(stream, block.frames.len());
                    }
                    self.attach_waiting(engine, stream);
                }
                self.settle(engine, outcomes);
            }
            Remote::Skipped { stream, end_offset } => {
                if (stream as usize) < self.hubs.len() {
                    self.skip(engine, stream, end_offset);
                    self.attach_waiting(engine, stream);
                }
            }
            Remote::Interested { stream, end_offset } => self.interested(engine, stream, end_offset),
            Remote::Interest { stream, shard, on } => {
                let hub = &mut self.hubs[stream as usize];
                hub.interested_shards.retain(|other| *other != shard);
                if on {
                    hub.interested_shards.push(shard);
                    self.tell(shard, Remote::Interested { stream, end_offset: None }, 0);
                }
            }
            Remote::Live(live) if live.origin == LIVE_ORIGIN_NONE => self.order_live(engine, live),
            Remote::Live(live) => {
                let (stream, bytes) = (live.stream, live.rows.body.len());
                self.order_live(engine, live);
                self.pay(stream, bytes);
            }
            Remote::Claimed { conn, last_seq, last_offset } => self.claimed(engine, conn, last_seq, last_offset),
            Remote::ClaimFailed { conn, detail } => {
                tracing::error!(detail, "a publisher's mark cannot be read");
                self.close(engine, conn, &CloseReason::Unexpected);
            }
            Remote::Checked { conn } => {
                self.passes.checked.insert(conn);
                engine.look_again(conn);
            }
            Remote::Superseded { conn } => {
                if let Some(Session::Publisher(publisher)) = engine.session(conn) {
                    publisher.leaves_stream();
                }
                self.close(engine, conn, &CloseReason::Superseded);
            }
            Remote::Room { stream } => self.room(engine, stream),
            Remote::Resolved { conn, resolution } => self.resolved(engine, conn, resolution),
            Remote::Page { conn, page } => self.page(engine, conn, page),
            Remote::StopPublishers { stream, done } => {
                self.stop_publishers(engine, stream);
                drop(done);
            }
            Remote::StopSubscribers { stream } => self.stop_subscribers(engine, stream),
            Remote::GiveUp => self.has_given_up = true,
        }
    }

    fn alarm(&mut self, engine: &mut Engine<Session>) {
        self.send_due(engine);
        self.forget_filters(engine);
    }

    fn sends(&mut self, engine: &mut Engine<Session>) {
        self.heed_erasures(engine);
    }

    fn heard(&mut self) {
        self.hand_over();
    }

    fn tick(&mut self, engine: &mut Engine<Session>) {
        self.tidy(engine);
        self.forget_filters(engine);
        self.count_held(engine);
        self.measure_lag(engine);
        self.end_passes(engine);
        self.conflated_bytes = self.hubs.iter().map(Hub::conflated_bytes).sum::<usize>() as u64;
    }

    fn turned(&mut self, engine: &mut Engine<Session>, took: Duration) {
        self.clear_arrears(engine);
        let counts = engine.counts;
        let counters = self.counters();
        counters.connections.store(engine.connections() as i64, Relaxed);
        counters.accepted_total.store(counts.accepted_total, Relaxed);
        counters.accept_errors_total.store(counts.accept_errors_total, Relaxed);
        counters.delivered_frames_total.store(counts.delivered_frames_total, Relaxed);
        counters.sent_bytes_total.store(counts.sent_bytes_total, Relaxed);
        counters.sends_total.store(counts.sends_total, Relaxed);
        counters.deflate_read_bytes_total.store(counts.deflate_read_bytes_total, Relaxed);
        counters.deflate_made_bytes_total.store(counts.deflate_made_bytes_total, Relaxed);
        counters.zero_copy_bytes_total.store(counts.zero_copy_bytes_total, Relaxed);
        counters.undeflated_frames_total.store(counts.undeflated_frames_total, Relaxed);
        counters.received_bytes_total.store(counts.received_bytes_total, Relaxed);
        counters.read_waits_total.store(counts.read_waits_total, Relaxed);
        counters.incoming_bytes.store(engine.incoming_bytes() as i64, Relaxed);
        counters.outgoing_bytes.store(engine.outgoing_bytes() as i64, Relaxed);
        counters.feed_bytes.store((engine.backlog_bytes() + self.conflated_bytes) as i64, Relaxed);
        counters.filter_bytes.store(self.filter_room.taken_bytes() as i64, Relaxed);
        counters.feeds.store(engine.feeds() as i64, Relaxed);
        counters.turns_total.store(counts.turns_total, Relaxed);
        counters.tls_shard_connections.store(counts.tls_shard_connections as i64, Relaxed);
        counters.tls_kernel_connections.store(counts.tls_kernel_connections as i64, Relaxed);
        if took > STALL {
            counters.stalls_total.fetch_add(1, Relaxed);
        }
        counters.longest_turn_us.fetch_max(took.as_micros() as u64, Relaxed);
    }
}

/// A text frame of `payload`.
pub(super) fn text_frame(payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(payload.len() + 10);
    frame::push_frame(&mut bytes, frame::opcode::TEXT, payload);
    bytes
}
