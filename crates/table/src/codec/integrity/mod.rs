pub(crate) mod checksum;
pub(crate) mod footer;
pub(crate) mod thrift;
