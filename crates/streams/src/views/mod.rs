//! The service's part of views: their creation and settings, and the commits of the tasks that run them.

pub(crate) mod commit;
pub(crate) mod define;
pub(crate) mod dependents;
pub(crate) mod report;
pub(crate) mod settings;
pub(crate) mod signals;
