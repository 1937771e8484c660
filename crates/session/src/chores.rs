//! What a shard does for its streams by the clock.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::Job;
use streamcast_shards::Engine;

use super::app::{Session, SessionApp};
use super::hub::Interest;
use super::remote::Remote;

/// How long one turn forgets filters that nobody has any more.
const FORGETTING: Duration = Duration::from_micros(200);

impl SessionApp {
    /// Has alarms look at a stream if they may find something. They come every millisecond, and there may be thousands of streams.
    pub(super) fn time(&mut self, stream: u32) {
        if self.hubs[stream as usize].is_timed() {
            self.timed.insert(stream);
        }
    }

    /// Sends the conflated rows whose time has come.
    pub(super) fn send_due(&mut self, engine: &mut Engine<Session>) {
        let (now, mut lagging) = (Instant::now(), Vec::new());
        self.timed.retain(|&stream| {
            let hub = &mut self.hubs[stream as usize];
            lagging.append(&mut hub.send_due(engine, now));
            hub.is_timed()
        });
        self.lagging(engine, lagging);
    }

    /// Once a second.
    pub(super) fn tidy(&mut self, engine: &mut Engine<Session>) {
        let shard = self.links.shard;
        for place in 0..self.hubs.len() {
            let lagging = self.hubs[place].send_conflated(engine, false);
            self.lagging(engine, lagging);
            let is_idle = self.hubs[place].tidy(engine);
            self.time(place as u32);
            if !is_idle {
                continue;
            }
            let hub = &mut self.hubs[place];
            hub.interest = Interest::Off;
            let stream = place as u32;
            if hub.stream.durable() {
                self.job(engine, Job::Note(u64::from(stream), shard as u64, 0));
            } else if hub.stream.home_shard != shard {
                let home = hub.stream.home_shard;
                self.tell(home, Remote::Interest { stream, shard, on: false }, 0);
            }
        }
    }

    /// Once a second: a subscriber stays behind without any new row.
    pub(super) fn measure_lag(&mut self, engine: &mut Engine<Session>) {
        let mut worst = 0;
        for hub in &mut self.hubs {
            let lag = hub.measure_lag(engine);
            if lag > 0 {
                hub.stream.counters.note_lag(lag);
                worst = worst.max(lag);
            }
        }
        self.counters().max_lag_frames.store(worst, Relaxed);
    }

    /// Does a part of it, and has the next turn go on.
    pub(super) fn forget_filters(&mut self, engine: &mut Engine<Session>) {
        let until = Instant::now() + FORGETTING;
        for &stream in &self.timed {
            while self.hubs[stream as usize].forget_filter() {
                if Instant::now() >= until {
                    return engine.wake_at(until);
                }
            }
        }
    }
}
