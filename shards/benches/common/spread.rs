//! How the rounds of a bench are told: the mean, and the tail that it hides.

/// The heads of the columns of [`spread`].
pub const HEADS: &str = "      mean       p50       p99     p99.9       max";

/// What the rounds took, as a line under [`HEADS`]. Of less than 1,000 rounds p99.9 is the longest.
pub fn spread(mut rounds: Vec<f64>) -> String {
    rounds.sort_by(f64::total_cmp);
    let mean = rounds.iter().sum::<f64>() / rounds.len() as f64;
    let at = |per_mille: usize| {
        let rank = (rounds.len() * per_mille).div_ceil(1_000);
        rounds.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    };
    [mean, at(500), at(990), at(999), at(1_000)].map(|value| format!(" {value:>9.1}")).concat()
}
