//! The ability of a node to commit, by which the leadership moves to the healthier of two nodes.

/// A node's ability to commit, from worst to best. The numbers are stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// Its disk hangs or fails. It claims nothing, and as a leader it falls silent after one offer.
    Broken = 0,
    /// It refuses all rows for lack of space, but can still serve reads and remove data.
    Full = 1,
    /// It cannot store the checkpoint that a log in etcd needs, so it commits only until that log is full.
    CutOff = 2,
    /// It may refuse some rows for lack of space.
    LowOnSpace = 3,
    /// It commits.
    Healthy = 4,
}

impl Fitness {
    pub(crate) fn from_tag(tag: u8) -> Option<Self> {
        [Self::Broken, Self::Full, Self::CutOff, Self::LowOnSpace, Self::Healthy]
            .into_iter()
            .find(|fitness| *fitness as u8 == tag)
    }
}
