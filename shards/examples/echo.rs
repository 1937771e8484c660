//! A single-shard WebSocket echo server, used as the target of protocol test suites.
//!
//! `cargo run --release -p streamcast-shards --example echo -- 127.0.0.1:9001`

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "the example prints its address and joins its shards"
)]

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicIsize;
use std::time::Duration;

use streamcast_proto::{OPCODE_BINARY, OPCODE_TEXT, push_frame};
use streamcast_shards::{
    AcceptNotifier, App, ConnId, ConnectionLimit, DisconnectCause, ShardEngine, ShardHandle, ShardSettings,
    ShardSpawnOptions, UpgradeRequest, WebSocketViolation, open_listeners, probe_io_uring, shard_inbox, spawn_shard,
};
use streamcast_sys::allowed_cores;

struct EchoApp;

impl App for EchoApp {
    type Session = ();
    type Remote = ();

    fn opened(&mut self, _: &mut ShardEngine<()>, _: ConnId, _: &UpgradeRequest) {}

    fn started(&mut self, engine: &mut ShardEngine<()>, id: ConnId) {
        engine.set_message_limit(id, 64 << 20);
    }

    fn message(&mut self, engine: &mut ShardEngine<()>, id: ConnId, payload: &mut [u8], text: bool) {
        let mut bytes = Vec::with_capacity(payload.len() + 10);
        push_frame(&mut bytes, if text { OPCODE_TEXT } else { OPCODE_BINARY }, payload);
        engine.queue(id, bytes);
    }

    fn violation(&mut self, engine: &mut ShardEngine<()>, id: ConnId, violation: WebSocketViolation) {
        let code = match violation {
            WebSocketViolation::Protocol(_) => 1002,
            WebSocketViolation::NotUtf8 => 1007,
            WebSocketViolation::TooBig { .. } => 1009,
            WebSocketViolation::Unfinished => 1013,
        };
        engine.close(id, code, "");
    }

    fn peer_closed(&mut self, engine: &mut ShardEngine<()>, id: ConnId) {
        engine.echo_close(id);
    }

    fn closed(&mut self, _: &mut ShardEngine<()>, _: ConnId, (): (), _: DisconnectCause) {}
    fn drained(&mut self, _: &mut ShardEngine<()>, _: ConnId) {}
    fn remote(&mut self, _: &mut ShardEngine<()>, (): ()) {}
    fn input_processed(&mut self) {}
    fn tick(&mut self, _: &mut ShardEngine<()>) {}
    fn iteration_finished(&mut self, _: &mut ShardEngine<()>, _: Duration) {}
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address: SocketAddr = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:9001".to_owned()).parse()?;
    probe_io_uring()?;
    let listener = open_listeners(address, 1)?.remove(0);
    println!("echo on ws://{}", listener.local_addr()?);
    let (sender, receiver) = shard_inbox()?;
    let cores = allowed_cores();
    let accept_notifier = AcceptNotifier::start(vec![sender.clone()], cores.clone(), ())?;
    let connections = Arc::new(AtomicIsize::new(0));
    let setup = ShardSpawnOptions {
        index: 0,
        core: cores[0],
        listeners: vec![listener],
        unix_listener: None,
        accept_notifier,
        ready: std::sync::mpsc::channel().0,
        settings: ShardSettings::default(),
        inbox: receiver,
        peers: vec![ShardHandle { inbox: sender, connections: Arc::clone(&connections) }],
        handoff: Arc::new(|stream: TcpStream, _: Vec<u8>, _| drop(stream)),
        limit: ConnectionLimit::new(1 << 20, usize::MAX, vec![connections]),
        shared: None,
    };
    let thread = spawn_shard(setup, |_| EchoApp)?;
    thread.join().map_err(|_| "the shard panicked")??;
    Ok(())
}
