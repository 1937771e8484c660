//! Recent telemetry samples, so that a newly opened console can draw its charts immediately.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;

/// Path from which the console loads the sample history.
pub(crate) const HISTORY_PATH: &str = "/console/history";

/// Maximum number of samples retained: five minutes at one per second.
const MAX_SAMPLES: usize = 300;
/// Maximum total size of the retained samples in bytes.
const MAX_BYTES: usize = 4 << 20;

/// Bounded buffer of recent telemetry samples, oldest first.
#[derive(Default)]
pub(crate) struct TelemetrySampleHistory(Mutex<TelemetrySampleBuffer>);

#[derive(Default)]
struct TelemetrySampleBuffer {
    samples: VecDeque<Bytes>,
    size_bytes: usize,
}

impl TelemetrySampleHistory {
    /// Appends a JSON sample and evicts the oldest ones beyond the limits.
    pub(crate) fn push(&self, sample: String) {
        let mut buffer = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        buffer.size_bytes += sample.len();
        buffer.samples.push_back(sample.into());
        while buffer.samples.len() > MAX_SAMPLES || buffer.size_bytes > MAX_BYTES {
            match buffer.samples.pop_front() {
                Some(oldest) => buffer.size_bytes -= oldest.len(),
                None => break,
            }
        }
    }

    /// Returns all samples as the chunks of one JSON array. The chunks are shared, so slow clients do not multiply
    /// memory use.
    pub(crate) fn json_chunks(&self) -> Vec<Bytes> {
        let buffer = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let samples = buffer.samples.iter().flat_map(|sample| [Bytes::from_static(b","), sample.clone()]).skip(1);
        [Bytes::from_static(b"[")].into_iter().chain(samples).chain([Bytes::from_static(b"]")]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_samples_are_kept() {
        let history = TelemetrySampleHistory::default();
        assert_eq!(history.json_chunks().concat(), b"[]");
        for number in 0..MAX_SAMPLES + 20 {
            history.push(number.to_string());
        }
        let buffer: Vec<usize> = serde_json::from_slice(&history.json_chunks().concat()).expect("json");
        assert_eq!(buffer, (20..MAX_SAMPLES + 20).collect::<Vec<_>>());
    }

    #[test]
    fn large_samples_are_bounded_by_their_bytes() {
        let history = TelemetrySampleHistory::default();
        let large = format!("\"{}\"", "x".repeat(MAX_BYTES / 3));
        for _ in 0..10 {
            history.push(large.clone());
        }
        assert!(history.json_chunks().concat().len() <= MAX_BYTES);
        history.push("7".to_owned());
        assert!(history.json_chunks().concat().ends_with(b",7]"));
    }
}
