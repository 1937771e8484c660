pub mod block;
pub mod frame;
pub mod loopback;
pub mod schema;
pub mod stream;
pub mod wire;

pub use block::FrameBlock;
