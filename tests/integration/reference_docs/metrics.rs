//! `docs/reference/metrics.md`, generated from the `/metrics` response of a running broker.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{check_page, repository_path};

/// Enables everything that has metrics, and publishes rows to the table without delay.
const CONFIG: &str = r#"
listen = "127.0.0.1:0"
compression = true
log = "error"

[registry]

[lake]
flush_every_s = 0.05
seal_every_s = 0.05
publish_every_s = 0.05

[[stream]]
name = "r"
schema = { properties = { id = { type = "integer" } }, required = ["id"] }

[[view]]
name = "v"
sql = "SELECT id FROM r"
"#;

const INTRODUCTION: &str = "# Metrics reference

`GET /metrics` serves these metrics in the Prometheus text format.
The [monitoring guide](../guides/monitoring.md) says which to alert on.
";

/// Upper bound on the wait for the metrics that appear only after the first row is published.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Type, help text and label names of one Prometheus metric.
#[derive(Default)]
struct MetricFamily {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn metrics_reference_is_current_and_lists_every_metric_in_the_source() {
    let mut in_source = BTreeSet::new();
    collect_metric_names(&repository_path("crates/api/src"), &mut in_source);
    assert!(in_source.len() > 40, "{in_source:?}");

    let families = scrape_broker(&in_source);
    assert_eq!(families.keys().cloned().collect::<BTreeSet<_>>(), in_source, "left is /metrics, right is the source");

    let mut sections: BTreeMap<&str, String> = BTreeMap::new();
    for (name, MetricFamily { kind, help, mut labels }) in families {
        let heading = match (labels.remove("shard"), labels.remove("stream")) {
            (true, _) => "Per shard\n\nEach series has a `shard` label.",
            (_, true) => "Per stream\n\nEach series has a `stream` label.",
            _ if name.starts_with("process_") => "Process",
            _ => "Broker",
        };
        let labels =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", Vec::from_iter(labels).join(",")) };
        sections.entry(heading).or_default().push_str(&format!("- `{name}{labels}` ({kind}): {help}\n"));
    }
    let mut page = INTRODUCTION.to_owned();
    for (heading, list) in sections {
        page += &format!("\n## {heading}\n\n{list}");
    }
    check_page("metrics.md", "/metrics", &page);
}

/// Adds the string literals that look like metric names in the production code below `directory`.
fn collect_metric_names(directory: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(directory).expect("a source directory") {
        let path = entry.expect("a directory entry").path();
        if path.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with("tests")) {
            continue;
        }
        if path.is_dir() {
            collect_metric_names(&path, names);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).expect("a source file");
            let production = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let is_name = |text: &&str| {
                (text.starts_with("streamcast_") || text.starts_with("process_"))
                    && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
            };
            names.extend(production.split('"').filter(is_name).map(str::to_owned));
        }
    }
}

/// Starts a broker, publishes a row, and scrapes until all `expected` metrics have appeared or [`TIMEOUT`] has passed.
fn scrape_broker(expected: &BTreeSet<String>) -> BTreeMap<String, MetricFamily> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(directory.path().join("streamcast.toml"), CONFIG).expect("the configuration is writable");
    std::fs::write(directory.path().join("rows"), "{\"id\":1}\n").expect("the input is writable");
    let program = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
        command.current_dir(directory.path());
        command
    };

    let mut broker = KillOnDrop(program().stdout(Stdio::piped()).spawn().expect("the broker starts"));
    let mut banner = String::new();
    BufReader::new(broker.0.stdout.as_mut().expect("piped stdout")).read_line(&mut banner).expect("the banner");
    let address = format!("127.0.0.1:{}", banner.trim().rsplit(':').next().unwrap_or_default());
    let published = program().args(["publish", &format!("ws://{address}/r"), "rows"]).output().expect("publish runs");
    assert!(published.status.success(), "{published:?}");
    let consume = ["subscribe", &format!("ws://{address}/r"), "--offset=1", "--limit=1", "--named-cursor=c"];
    let consumed = program().args(consume).output().expect("subscribe runs");
    assert!(consumed.status.success(), "{consumed:?}");

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let families = parse_exposition(&get_metrics(&address));
        if expected.iter().all(|name| families.contains_key(name)) || Instant::now() > deadline {
            return families;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn get_metrics(address: &str) -> String {
    let mut connection = TcpStream::connect(address).expect("the broker listens");
    connection.set_read_timeout(Some(TIMEOUT)).expect("a read timeout");
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).expect("the request is sent");
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    body.to_owned()
}

/// Parses the Prometheus text format, in which each family starts with its `# HELP` line.
fn parse_exposition(text: &str) -> BTreeMap<String, MetricFamily> {
    let parse_family = |block: &str| {
        let mut lines = block.lines();
        let (name, help) = lines.next()?.split_once(' ')?;
        let kind = lines.next()?.rsplit(' ').next()?;
        let pairs = lines.filter_map(|sample| sample.split_once('{')).flat_map(|(_, labels)| labels.split("\","));
        let labels = pairs.filter_map(|pair| Some(pair.split_once('=')?.0.to_owned())).filter(|label| label != "le");
        Some((name.to_owned(), MetricFamily { kind: kind.to_owned(), help: help.to_owned(), labels: labels.collect() }))
    };
    text.split("# HELP ").skip(1).map(|block| parse_family(block).expect("a metric family")).collect()
}
