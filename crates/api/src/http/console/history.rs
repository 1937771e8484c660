//! The samples of the last minutes, so that a page that opens shows more than one point.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;

/// Where the page asks for them.
pub const HISTORY_PATH: &str = "/console/history";

/// Samples kept: five minutes of one a second.
const MAX_SAMPLES: usize = 300;
/// Bytes of samples kept, whatever their number.
const MAX_BYTES: usize = 4 << 20;

/// Recent samples, oldest first.
#[derive(Default)]
pub struct History(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    samples: VecDeque<Bytes>,
    size_bytes: usize,
}

impl History {
    /// Keeps one sample, a JSON value, and lets the oldest go.
    pub fn push(&self, sample: String) {
        let mut kept = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        kept.size_bytes += sample.len();
        kept.samples.push_back(sample.into());
        while kept.samples.len() > MAX_SAMPLES || kept.size_bytes > MAX_BYTES {
            match kept.samples.pop_front() {
                Some(oldest) => kept.size_bytes -= oldest.len(),
                None => break,
            }
        }
    }

    /// All of them as the pieces of one JSON array. They are shared: hundreds may ask and not read.
    pub fn document(&self) -> Vec<Bytes> {
        let kept = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let samples = kept.samples.iter().flat_map(|sample| [Bytes::from_static(b","), sample.clone()]).skip(1);
        [Bytes::from_static(b"[")].into_iter().chain(samples).chain([Bytes::from_static(b"]")]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_samples_are_kept() {
        let history = History::default();
        assert_eq!(history.document().concat(), b"[]");
        for number in 0..MAX_SAMPLES + 20 {
            history.push(number.to_string());
        }
        let kept: Vec<usize> = serde_json::from_slice(&history.document().concat()).expect("json");
        assert_eq!(kept, (20..MAX_SAMPLES + 20).collect::<Vec<_>>());
    }

    #[test]
    fn large_samples_are_bounded_by_their_bytes() {
        let history = History::default();
        let large = format!("\"{}\"", "x".repeat(MAX_BYTES / 3));
        for _ in 0..10 {
            history.push(large.clone());
        }
        assert!(history.document().concat().len() <= MAX_BYTES);
        history.push("7".to_owned());
        assert!(history.document().concat().ends_with(b",7]"));
    }
}
