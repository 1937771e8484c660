//! Data source of the web console: one telemetry sample per second, published as a row of the built-in stream
//! `_console`.

mod history;
mod percentile;
mod sample;

use std::sync::Arc;
use std::time::Duration;

use streamcast_sys::ProcessState;
use tokio::runtime::Handle;
use tokio::time::MissedTickBehavior;

pub(crate) use self::history::{HISTORY_PATH, TelemetrySampleHistory};
pub(crate) use self::sample::{PreviousTelemetrySample, sample};

/// Interval between two telemetry samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Spawns a task that samples the telemetry every second, appends the sample to `history` and passes it to `publish`.
/// Each sample also carries `stats_path`.
pub(crate) fn spawn_sampler(
    runtime: &Handle,
    process: Arc<ProcessState>,
    history: Arc<TelemetrySampleHistory>,
    stats_path: Option<String>,
    publish: impl Fn(Vec<u8>) + Send + 'static,
) {
    runtime.spawn(async move {
        let mut previous = PreviousTelemetrySample::default();
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let mut row = sample(&process, &mut previous);
            row["stats_path"] = stats_path.as_deref().into();
            let row = row.to_string();
            history.push(row.clone());
            publish(row.into_bytes());
        }
    });
}
