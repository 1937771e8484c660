//! Seeded random numbers and the distributions that the market simulation needs.

/// Deterministic random number generator for the market simulation.
pub(super) struct MarketSimulationRng {
    rng: fastrand::Rng,
    spare_normal: Option<f64>,
}

impl MarketSimulationRng {
    /// Creates a generator from any seed.
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: fastrand::Rng::with_seed(seed), spare_normal: None }
    }

    /// Samples uniformly from `[0, 1)`.
    pub(super) fn uniform(&mut self) -> f64 {
        self.rng.f64()
    }

    /// Samples an integer uniformly from `0..bound`.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.rng.usize(..bound)
    }

    /// Returns 1 or -1 with equal probability.
    pub(super) fn sign(&mut self) -> i32 {
        if self.rng.bool() { 1 } else { -1 }
    }

    /// Samples the exponential distribution with mean 1.
    pub(super) fn exponential(&mut self) -> f64 {
        -(1.0 - self.uniform()).ln()
    }

    /// Samples the standard normal distribution by the Marsaglia polar method.
    pub(super) fn normal(&mut self) -> f64 {
        if let Some(spare) = self.spare_normal.take() {
            return spare;
        }
        loop {
            let (x, y) = (2.0 * self.uniform() - 1.0, 2.0 * self.uniform() - 1.0);
            let square = x * x + y * y;
            if square > 0.0 && square < 1.0 {
                let scale = (-2.0 * square.ln() / square).sqrt();
                self.spare_normal = Some(y * scale);
                return x * scale;
            }
        }
    }

    /// Picks one of `items`, which must not be empty, with probability proportional to its weight.
    pub(super) fn weighted<'a, T>(&mut self, items: &'a mut [T], weight: impl Fn(&T) -> f64) -> &'a mut T {
        let total: f64 = items.iter().map(&weight).sum();
        let mut left = self.uniform() * total;
        let last = items.len() - 1;
        let chosen = items.iter().position(|item| {
            left -= weight(item);
            left < 0.0
        });
        &mut items[chosen.unwrap_or(last)]
    }

    /// Picks an index with probability proportional to its weight; `None` if there are no weights.
    pub(super) fn weighted_index(&mut self, weights: &[f64]) -> Option<usize> {
        let mut left = self.uniform() * weights.iter().sum::<f64>();
        weights.iter().position(|weight| {
            left -= weight;
            left < 0.0
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_their_distributions_and_their_seed() {
        let mut random = MarketSimulationRng::new(7);
        let count = 100_000;
        let normals: Vec<f64> = (0..count).map(|_| random.normal()).collect();
        let mean = normals.iter().sum::<f64>() / f64::from(count);
        let variance = normals.iter().map(|x| (x - mean).powi(2)).sum::<f64>() / f64::from(count);
        assert!(mean.abs() < 0.02 && (variance - 1.0).abs() < 0.03, "{mean} {variance}");
        let waited: f64 = (0..count).map(|_| random.exponential()).sum();
        assert!((waited / f64::from(count) - 1.0).abs() < 0.02);
        let thirds = (0..count).filter(|_| random.weighted_index(&[1.0, 2.0]) == Some(0)).count();
        assert!((thirds as f64 / f64::from(count) - 1.0 / 3.0).abs() < 0.01);
        let first = |seed| MarketSimulationRng::new(seed).uniform();
        assert_eq!(first(1), first(1));
        assert_ne!(first(1), first(2));
    }
}
