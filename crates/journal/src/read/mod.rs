pub(crate) mod archive;
pub(crate) mod fair_queue;
pub(crate) mod page;
pub(crate) mod page_cache;
pub(crate) mod pool;
pub(crate) mod row_reader;
pub(crate) mod scan;
