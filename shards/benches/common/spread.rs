//! Formats benchmark samples as a mean and tail percentiles.

/// Column headers for the output of [`format_percentiles`].
pub(crate) const PERCENTILE_HEADERS: &str = "      mean       p50       p99     p99.9       max";

/// Formats the samples as one line under [`PERCENTILE_HEADERS`]. With fewer than 1,000 samples, p99.9 equals the
/// maximum.
pub(crate) fn format_percentiles(mut rounds: Vec<f64>) -> String {
    rounds.sort_by(f64::total_cmp);
    let mean = rounds.iter().sum::<f64>() / rounds.len() as f64;
    let at = |per_mille: usize| {
        let rank = (rounds.len() * per_mille).div_ceil(1_000);
        rounds.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    };
    [mean, at(500), at(990), at(999), at(1_000)].map(|value| format!(" {value:>9.1}")).concat()
}
