//! Size-tiered compaction planning. No I/O.
//!
//! Each size tier is `min_files` times larger than the one below, up to the target size. A run of at least `min_files`
//! adjacent files in one tier or below is merged, unless one file is larger than the others combined. A row is
//! therefore rewritten about once per tier.

use std::ops::Range;

/// Upper size limit of the smallest compaction tier.
const SMALLEST_TIER_BYTES: u64 = 64 << 10;

/// Maximum number of input files of one merge.
pub(crate) const MAX_INPUTS: usize = 64;

/// The properties of a file that compaction planning uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CompactionCandidate {
    pub size_bytes: u64,
    /// Whether the file is published, unpublished or excluded. Compaction merges only adjacent files with the same
    /// value.
    pub kind: CompactionEligibility,
}

/// Class of a file for compaction. Published and unpublished files are never merged with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompactionEligibility {
    Published,
    Unpublished,
    /// The file is excluded from compaction, for example because it has no local copy.
    Excluded,
}

/// Returns the index range of the next files to merge, from the smallest size tier that has enough of them.
pub(crate) fn next_merge(
    candidates: &[CompactionCandidate],
    target_bytes: u64,
    min_files: usize,
) -> Option<Range<usize>> {
    let min_files = min_files.max(2);
    let tiers: Vec<_> =
        candidates.iter().map(|candidate| size_tier(candidate.size_bytes, target_bytes, min_files as u64)).collect();
    let highest = tiers.iter().flatten().max().copied()?;
    (0..=highest).find_map(|max_tier| {
        let mut start = 0;
        while start < candidates.len() {
            let kind = candidates[start].kind;
            let fits = |index: &usize| {
                candidates[*index].kind == kind
                    && kind != CompactionEligibility::Excluded
                    && tiers[*index].is_some_and(|tier| tier <= max_tier)
            };
            let end = (start..candidates.len()).take_while(fits).last().map_or(start, |last| last + 1);
            if let Some(run) = balanced_run(candidates, start..end, min_files) {
                let end = bounded_end(candidates, run.clone(), target_bytes);
                return Some(run.start..end);
            }
            start = end.max(start + 1);
        }
        None
    })
}

/// Returns the zero-based size tier of a file, or `None` if it has reached the target size.
fn size_tier(size_bytes: u64, target_bytes: u64, factor: u64) -> Option<u32> {
    if size_bytes >= target_bytes {
        return None;
    }
    let (mut tier, mut limit) = (0, SMALLEST_TIER_BYTES.min(target_bytes / factor).max(1));
    while size_bytes > limit {
        limit = limit.saturating_mul(factor);
        tier += 1;
    }
    Some(tier)
}

/// Narrows a range of adjacent compaction candidates to at least `min_files` files of which none is larger than the
/// others combined. Repeatedly rewriting one dominant file would gain little.
fn balanced_run(candidates: &[CompactionCandidate], run: Range<usize>, min_files: usize) -> Option<Range<usize>> {
    if run.len() < min_files {
        return None;
    }
    let largest = run.clone().max_by_key(|index| candidates[*index].size_bytes)?;
    let total: u64 = candidates[run.clone()].iter().map(|candidate| candidate.size_bytes).sum();
    if candidates[largest].size_bytes <= total - candidates[largest].size_bytes {
        return Some(run);
    }
    balanced_run(candidates, run.start..largest, min_files)
        .or_else(|| balanced_run(candidates, largest + 1..run.end, min_files))
}

/// Returns the end index of the longest prefix of `run`, a range of adjacent files, to compact at once. The prefix ends
/// when it reaches `target_bytes` or [`MAX_INPUTS`] files.
fn bounded_end(candidates: &[CompactionCandidate], run: Range<usize>, target_bytes: u64) -> usize {
    let mut total = 0;
    for index in run.clone().take(MAX_INPUTS) {
        total += candidates[index].size_bytes;
        if total >= target_bytes && index > run.start {
            return index + 1;
        }
    }
    run.end.min(run.start + MAX_INPUTS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TARGET: u64 = 512 << 20;

    fn published(sizes: &[u64]) -> Vec<CompactionCandidate> {
        sizes
            .iter()
            .map(|size| CompactionCandidate { size_bytes: *size, kind: CompactionEligibility::Published })
            .collect()
    }

    #[test]
    fn merges_adjacent_files_of_one_tier_but_not_full_files() {
        let small = 1 << 20;
        assert_eq!(next_merge(&published(&[small; 7]), TARGET, 8), None);
        assert_eq!(next_merge(&published(&[small; 8]), TARGET, 8), Some(0..8));
        let mut sizes = vec![TARGET; 20];
        assert_eq!(next_merge(&published(&sizes), TARGET, 8), None);
        sizes.extend([200 << 20, 30 << 20]);
        sizes.extend([small; 8]);
        assert_eq!(next_merge(&published(&sizes), TARGET, 8), Some(22..30));
        // A run of large files ends where the output reaches the target size.
        assert_eq!(next_merge(&published(&[100 << 20; 9]), TARGET, 8), Some(0..6));
        assert_eq!(next_merge(&published(&[10; 100]), TARGET, 8), Some(0..64));
    }

    #[test]
    fn groups_are_not_mixed_and_excluded_files_stay() {
        let mut candidates = published(&[10; 12]);
        candidates[4].kind = CompactionEligibility::Excluded;
        assert_eq!(next_merge(&candidates, TARGET, 8), None);
        assert_eq!(next_merge(&candidates, TARGET, 4), Some(0..4));
        for candidate in &mut candidates[5..] {
            candidate.kind = CompactionEligibility::Unpublished;
        }
        assert_eq!(next_merge(&candidates, TARGET, 7), Some(5..12));
    }

    proptest! {
        #[test]
        fn file_count_and_write_amplification_stay_bounded(
            sizes in prop::collection::vec(1_u64..3 << 20, 200..600),
            min_files in 2_usize..10,
        ) {
            let target = 64 << 20;
            let mut files: Vec<u64> = Vec::new();
            let (mut rewritten, mut total) = (0, 0);
            for size in sizes {
                files.push(size);
                total += size;
                while let Some(merge) = next_merge(&published(&files), target, min_files) {
                    prop_assert!(merge.len() >= 2 && files[merge.clone()].iter().all(|size| *size < target));
                    let merged: u64 = files[merge.clone()].iter().sum();
                    rewritten += merged;
                    files.splice(merge, [merged]);
                }
                let partial = files.iter().filter(|size| **size < target).count();
                prop_assert!(partial <= 12 * min_files, "{partial} files");
            }
            prop_assert!(rewritten <= total * 12, "{rewritten} of {total}");
        }
    }
}
