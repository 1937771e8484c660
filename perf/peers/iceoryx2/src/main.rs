//! Bounces a sample of a row's size between two spinning threads, and prints the round trip's latency as JSON.
//!
//! A round trip crosses between the cores twice, as a row does on its way through the broker. The arguments are the two
//! cores.

use std::time::{Duration, Instant};

use iceoryx2::prelude::*;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Row = [u8; 120];

const SAMPLES: usize = 30_000;
const PAUSE: Duration = Duration::from_micros(100);

/// Runs one side on `core`, and returns the durations of its rounds. The side that `starts` sends before it receives.
fn run(core: usize, starts: bool, is_ready: &std::sync::Barrier) -> Result<Vec<Duration>> {
    core_affinity::set_for_current(core_affinity::CoreId { id: core });
    let node = NodeBuilder::new().create::<ipc::Service>()?;
    let service = |is_outbound: bool| -> Result<_> {
        let name = format!("streamcast-perf/{}/{is_outbound}", std::process::id());
        Ok(node.service_builder(&name.as_str().try_into()?).publish_subscribe::<Row>().open_or_create()?)
    };
    let publisher = service(starts)?.publisher_builder().create()?;
    let subscriber = service(!starts)?.subscriber_builder().create()?;
    is_ready.wait();
    let mut rounds = Vec::with_capacity(SAMPLES);
    for _ in 0..SAMPLES {
        let due = Instant::now() + PAUSE;
        while starts && Instant::now() < due {}
        let started = Instant::now();
        if starts {
            publisher.send_copy([b'x'; _])?;
        }
        let row = loop {
            if let Some(sample) = subscriber.receive()? {
                break *sample;
            }
        };
        if !starts {
            publisher.send_copy(row)?;
        }
        rounds.push(started.elapsed());
    }
    is_ready.wait();
    Ok(rounds)
}

fn main() -> Result<()> {
    let cores: Vec<usize> = std::env::args().skip(1).map(|core| core.parse()).collect::<std::result::Result<_, _>>()?;
    let [server_core, client_core] = cores[..] else { return Err("expected two cores".into()) };
    let is_ready = std::sync::Barrier::new(2);
    let mut rounds = std::thread::scope(|scope| {
        scope.spawn(|| {
            if let Err(error) = run(server_core, false, &is_ready) {
                eprintln!("{error}");
                std::process::exit(1);
            }
        });
        run(client_core, true, &is_ready)
    })?;
    rounds.sort();
    let [p50, p99] = [50, 99].map(|percent| rounds[SAMPLES * percent / 100].as_secs_f64() * 1e6);
    println!(r#"{{"p50":{p50},"p99":{p99}}}"#);
    Ok(())
}
