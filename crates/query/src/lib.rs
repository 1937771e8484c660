//! SQL over streams, on DataFusion.
