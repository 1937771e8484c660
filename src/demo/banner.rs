//! The demo's startup banner: the console URL and example commands.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use super::options::DemoOptions;
use super::root::DemoDataRoot;
use super::streams::{BARS, HOST, QUOTES, TOP_OF_BOOK, TRADES, table as table_of};
use crate::shell::shell_word;

/// The example query. It has no characters that are special inside a shell's double quotes.
const MINUTE_BARS: &str = "
  SELECT time_bucket('1 minute', time) AS minute, first(price, time) AS open, max(price) AS high,
         min(price) AS low, last(price, time) AS close, count(*) AS trades
  FROM trades WHERE symbol = 'BTC-USD' GROUP BY minute ORDER BY minute";

/// The example for psql, with the same restriction.
const TRADES_WITH_QUOTES: &str = "
  SELECT t.time, t.symbol, price, bid, ask FROM trades t
  ASOF JOIN quotes q MATCH_CONDITION (t.time >= q.time) ON t.symbol = q.symbol
  ORDER BY t.time DESC LIMIT 5";

/// Renders the banner for a broker that listens on `address`.
pub(crate) fn banner(
    options: &DemoOptions,
    address: SocketAddr,
    postgres: Option<SocketAddr>,
    root: &DemoDataRoot,
) -> String {
    let at = reachable(address);
    let rate = options.rate_rows_per_s;
    let kept = if root.is_temporary() { "removed on exit" } else { "kept" };
    let filter = r#"{"symbol":["BTC-USD","ETH-USD"]}"#;
    let python = format!(
        "import asyncio, streamcast\nasync def main():\n    async with streamcast.connect(\"ws://{at}/{TRADES}\", offset=0) as rows:\n        \
         async for offset, ts, row in rows: print(offset, row)\nasyncio.run(main())"
    );
    let table = std::path::absolute(root.path()).unwrap_or_else(|_| root.path().to_owned());
    let sql = format!(
        "INSTALL iceberg; LOAD iceberg; SELECT count(*), max(litelink_offset) FROM iceberg_scan('{}')",
        table_of(&table, TRADES).display().to_string().replace('\'', "''")
    );
    let duckdb = format!("python3 - <<'END'    # pip install duckdb\nimport duckdb\nprint(duckdb.sql(\"{sql}\"))\nEND");
    let psql = postgres.map(reachable).map(|at| {
        format!(
            "Each trade with the quote at its time:\n\npsql -h {} -p {} -c \"{TRADES_WITH_QUOTES}\"\n\n  ",
            at.ip(),
            at.port()
        )
    });
    let psql = psql.unwrap_or_default();
    let views = if cfg!(feature = "sql") {
        format!(
            "Views     {BARS}: one-second bars of the trades\n            \
             {TOP_OF_BOOK}: the best bid and offer over all venues\n  "
        )
    } else {
        String::new()
    };
    let program = program();
    let root_word = shell_word(&root.path().display().to_string());
    let mut text = String::new();
    let _ = write!(
        text,
        "\n  streamcast-uring demo\n\n  \
         Console   http://{at}/\n  \
         Prices    http://{at}/#/sql?stream={TRADES}&refresh\n  \
         Streams   {TRADES}: a simulated market, about {rate} rows/s\n            \
         {QUOTES}: the bid and ask of each venue\n            \
         {HOST}: this machine, 4 rows/s\n  \
         {views}Data      {} ({kept})\n\n  \
         Minute bars up to the last acknowledged trade:\n\n\
         {program} query --root {root_word} \"{MINUTE_BARS}\"\n\n  \
         {psql}Subscribe to the trades from the beginning:\n\n\
         wscat -c 'ws://{at}/{TRADES}?offset=0'\n\n\
         {program} subscribe 'ws://{at}/{TRADES}' --offset earliest --where '{filter}'\n\n\
         python3 - <<'END'    # pip install streamcast==0.26.0\n{python}\nEND\n\n  \
         Query their Iceberg table, which is updated about every ten seconds:\n\n\
         {duckdb}\n\n  \
         Press Ctrl-C to stop.\n\n",
        root.path().display(),
    );
    text
}

/// The shell word that runs this executable: its name if `PATH` resolves to it, otherwise its path.
fn program() -> String {
    let name = env!("CARGO_PKG_NAME");
    let Ok(here) = std::env::current_exe() else { return name.to_owned() };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let first = std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file());
    if first.and_then(|file| file.canonicalize().ok()) == here.canonicalize().ok() {
        return name.to_owned();
    }
    let from = std::env::current_dir().ok();
    let relative = from.and_then(|from| here.strip_prefix(from).ok().map(|path| format!("./{}", path.display())));
    shell_word(&relative.unwrap_or_else(|| here.display().to_string()))
}

/// Replaces a wildcard listen address with loopback, so that a local client can connect.
pub(crate) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banner_shows_reachable_addresses() {
        let root = DemoDataRoot::new(None).expect("a directory");
        let text = banner(
            &DemoOptions::default(),
            SocketAddr::from(([0, 0, 0, 0], 8_765)),
            Some(([0, 0, 0, 0], 8_432).into()),
            &root,
        );
        assert!(!text.contains("0.0.0.0"));
        for line in [
            "Console   http://127.0.0.1:8765/",
            "psql -h 127.0.0.1 -p 8432",
            "wscat -c 'ws://127.0.0.1:8765/trades?offset=0'",
            "    async with streamcast.connect(\"ws://127.0.0.1:8765/trades\", offset=0) as rows:",
        ] {
            assert!(text.contains(line), "no {line} in {text}");
        }
        let table = root.path().join("trades/trades/published/trades");
        assert!(text.contains(&format!("iceberg_scan('{}')", table.display())), "no table in {text}");
        assert_eq!(reachable(SocketAddr::from(([0; 16], 1))).to_string(), "[::1]:1");
    }
}
