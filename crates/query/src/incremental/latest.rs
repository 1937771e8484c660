//! Aggregates by key without a window, and reports the groups that have changed.

use std::collections::BTreeSet;

use arrow::array::RecordBatch;
use datafusion::error::Result;
use datafusion::logical_expr::Aggregate;

use super::groups::Groups;
use super::key_table::SavedRows;
use super::steps::Steps;
use crate::series::KeyIds;

/// An aggregation of the groups of another, such as the best of each venue's last bid.
pub(super) struct Regrouping {
    /// The nodes between the two aggregations.
    between: Steps,
    /// Empty between calls.
    outer: Groups,
    outer_ids: KeyIds,
    /// The outer group of each inner one.
    parents: Vec<usize>,
    /// The inner groups of each outer one.
    members: Vec<Vec<usize>>,
}

impl Regrouping {
    pub(super) fn new(between: Steps, outer: &Aggregate) -> Result<Self> {
        let outer = Groups::new(outer)?;
        Ok(Self { between, outer, outer_ids: KeyIds::default(), parents: Vec::new(), members: Vec::new() })
    }
}

pub(super) struct Latest {
    pub(super) groups: Groups,
    regrouping: Option<Regrouping>,
    /// The groups that got rows since the last call of [`Self::take_changed`].
    changed: BTreeSet<usize>,
}

impl Latest {
    pub(super) fn new(groups: Groups, regrouping: Option<Regrouping>) -> Self {
        Self { groups, regrouping, changed: BTreeSet::new() }
    }

    pub(super) fn push(&mut self, batch: &RecordBatch) -> Result<()> {
        let keys = self.groups.keys_of(batch)?;
        self.changed.extend(self.groups.update(batch, &keys)?);
        Ok(())
    }

    pub(super) fn load(&mut self, (columns, rows): &SavedRows) -> Result<()> {
        self.changed = self.groups.table.load(columns, *rows)?.into_iter().collect();
        Ok(())
    }

    /// Returns the results of the changed groups, or of all, and a number for each that identifies it.
    pub(super) fn take_changed(&mut self, is_all: bool) -> Result<(RecordBatch, Vec<usize>)> {
        let changed = std::mem::take(&mut self.changed);
        let changed = if is_all { self.groups.table.all() } else { Vec::from_iter(changed) };
        let Some(Regrouping { between, outer, outer_ids, parents, members }) = &mut self.regrouping else {
            return Ok((self.groups.evaluate(&changed)?, changed));
        };
        let new: Vec<usize> =
            (parents.len()..self.groups.table.capacity()).filter(|id| self.groups.table.contains(*id)).collect();
        if !new.is_empty() {
            let keys = outer.keys_of(&between.apply(self.groups.evaluate(&new)?)?)?;
            parents.extend(outer_ids.intern(&keys, new.len())?);
            members.resize(outer_ids.count(), Vec::new());
            new.iter().for_each(|id| members[parents[*id]].push(*id));
        }
        let affected = Vec::from_iter(changed.iter().map(|id| parents[*id]).collect::<BTreeSet<_>>());
        if affected.is_empty() && !is_all {
            return Ok((outer.evaluate(&[])?, affected));
        }
        let inputs: Vec<usize> = affected.iter().flat_map(|parent| &members[*parent]).copied().collect();
        let batch = between.apply(self.groups.evaluate(&inputs)?)?;
        // The groups come back in the order of their first rows, which is that of `affected`.
        let ids = outer.update(&batch, &outer.keys_of(&batch)?)?;
        let results = outer.evaluate(&ids)?;
        outer.retain(&[])?;
        // Without keys, the result has a row even if the input has none.
        Ok((results, if affected.is_empty() { ids } else { affected }))
    }

    pub(super) fn size_bytes(&self) -> usize {
        let regrouping = |it: &Regrouping| it.outer_ids.size_bytes() + 2 * size_of_val(&it.parents[..]);
        self.groups.table.size_bytes() + self.regrouping.as_ref().map_or(0, regrouping)
    }
}
