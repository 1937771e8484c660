//! Tests of the configuration parser: accepted values, defaults and error messages.

use std::path::{Path, PathBuf};
use std::time::Duration;

use proptest::prelude::*;
use serde_json::json;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::*;

mod storage;

const STREAM: &str = "[[stream]]\nname = \"r\"\nschema = { type = \"object\", properties = { i = { type = \"integer\" } }, required = [\"i\"] }\n";

fn parse(text: &str) -> Result<BrokerConfig, ConfigError> {
    file::parse(Path::new("/etc/s/streamcast.toml"), text)
}

fn parsed(text: &str) -> BrokerConfig {
    parse(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn error_text(text: &str) -> String {
    let error = parse(text).expect_err(text).with_help().to_string();
    error.strip_prefix("/etc/s/streamcast.toml:").map_or(error.clone(), str::to_owned)
}

#[test]
fn empty_file_gives_the_defaults() {
    assert_eq!(parsed(""), BrokerConfig::default());
    assert_eq!(parsed("# nothing\n"), BrokerConfig::default());
    assert_eq!(parsed("[tls]\nkernel = \"off\""), BrokerConfig::default());
}

#[test]
fn shard_backlog_defaults_to_at_least_four_feeds() {
    assert_eq!(parsed("max_backlog_bytes = 2_000_000").memory.max_shard_backlog_bytes(), 1 << 30);
    assert_eq!(parsed("max_backlog_bytes = 2_000_000_000").memory.max_shard_backlog_bytes(), 8_000_000_000);
}

#[test]
fn every_key_is_parsed() {
    let config = parsed(
        r#"
        listen = "localhost:0"
        root = "rows"
        published = "file:///tables/"
        disk_low_bytes = 0
        disk_reserve_bytes = "1GiB"
        cores = "0-3, 6"
        writer_core = 7
        busy_poll = true
        unix_socket = "s.sock"
        unix_socket_mode = 0o600
        background_cores = "all"
        transport_max_bytes = 0x10_0000
        max_row_bytes = "2MiB"
        max_unique_keys = 9
        keepalive_ping_s = 5
        keepalive_timeout_s = 3
        stats = "/s/t"
        group_rows = 5
        compression = true
        max_connections = 10
        max_memory_bytes = 900_000_000
        max_backlog_bytes = 2_000_000
        max_shard_backlog_bytes = 5_000_000
        max_shard_buffer_bytes = 6_000_000
        max_shard_filter_bytes = 7_000_000
        max_inbound_bytes = 3_000_000
        reader_threads = 4
        io = "epoll"
        stop_timeout_s = 1
        insecure = true
        allow_origins = ["null"]
        log = { level = "debug", json = true }
        quotas = { feeds = 3, principals.etl.publish_bytes_per_s = "1KiB" }
        query = { max_memory_bytes = "2MiB", max_spill_bytes = 0, timeout_s = 9, max_concurrent = 2 }
        auth = { policy = "policy.toml", keys = "/k/keys.json" }
        tls = { cert = "c.pem", key = "k.pem", client_ca = "ca.pem", kernel = "auto" }
        [[stream]]
        name = "a b é"
        schema = { properties = { z = { type = "string" }, a = { type = "integer" } }, required = ["z", "a"] }
        exactly_once = true
        group_commit = false
        sort_by = ["a", "z"]
        key = ["z"]
        max_replay = 0
        slow = "replay"
        [stream.limits]
        max_backlog = 1
        max_inbound = 2
        max_in_flight = 3
        max_message_bytes = 4
        max_keys = 5
        max_snapshot_bytes = 6
        [[stream]]
        name = ""
        max_replay = false
    "#,
    );
    let mut first = StreamConfig::new(
        "a b é",
        Some(json!({"properties": {"z": {"type": "string"}, "a": {"type": "integer"}}, "required": ["z", "a"]})),
    );
    first.exactly_once = Some(true);
    first.group_commit = false;
    first.sort_by = vec!["a".into(), "z".into()];
    first.roles.key = Some(vec!["z".into()]);
    first.max_replay = Some(0);
    first.slow = SlowSubscriberPolicy::Replay;
    first.limits = StreamLimitsConfig {
        max_backlog_frames: 1,
        max_inbound_rows: 2,
        max_in_flight_frames: 3,
        max_message_bytes: Some(4),
        max_keys: 5,
        max_snapshot_bytes: 6,
    };
    let mut second = StreamConfig::new("", None);
    second.max_replay = None;
    let expected = BrokerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        root: PathBuf::from("/etc/s/rows"),
        published: Some("file:///tables".into()),
        disk: DiskConfig { low_bytes: Some(0), reserve_bytes: Some(1 << 30) },
        cores: CpuAffinityOptions {
            cores: Some("0-3, 6".into()),
            writer_core: Some(7),
            background_cores: Some("all".into()),
        },
        transport_max_bytes: 1 << 20,
        max_row_bytes: 2 << 20,
        max_unique_keys: 9,
        keepalive: KeepaliveConfig { ping: Duration::from_secs(5), timeout: Duration::from_secs(3) },
        stats: StatsEndpoint::At("/s/t".into()),
        group_rows: 5,
        compression: true,
        max_connections: 10,
        memory: MemoryConfig {
            max_memory_bytes: Some(900_000_000),
            max_backlog_bytes: Some(2_000_000),
            max_shard_backlog_bytes: Some(5_000_000),
            max_shard_buffer_bytes: Some(6_000_000),
            max_shard_filter_bytes: Some(7_000_000),
            max_inbound_bytes: Some(3_000_000),
            shards: 0,
        },
        reader_threads: Some(4),
        io: IoBackend::Epoll,
        busy_poll: true,
        stop_timeout: Duration::from_secs(1),
        insecure: true,
        allow_origins: vec!["null".to_owned()],
        quotas: QuotaConfig {
            limits: QuotaLimits::default().with(Quota::Feeds, Some(3)),
            principals: [("etl".to_owned(), QuotaLimits::default().with(Quota::PublishBytes, Some(1024)))].into(),
        },
        query: QueryConfig {
            max_memory_bytes: Some(2 << 20),
            max_spill_bytes: Some(0),
            timeout: Duration::from_secs(9),
            max_concurrent: 2,
        },
        auth: AuthConfig { policy: Some("/etc/s/policy.toml".into()), keys: Some("/k/keys.json".into()) },
        tls: TlsFilesConfig {
            cert: Some("/etc/s/c.pem".into()),
            key: Some("/etc/s/k.pem".into()),
            client_ca: Some("/etc/s/ca.pem".into()),
            kernel: KernelTlsMode::Auto,
        },
        log: LoggingConfig { level: LogLevel::Debug, json: Some(true) },
        registry: None,
        control_listen: None,
        postgres_listen: None,
        unix_socket: Some("/etc/s/s.sock".into()),
        unix_socket_mode: 0o600,
        s3: S3AccessConfig::default(),
        lake: TableMaintenanceConfig::default(),
        replication: None,
        relays: Vec::new(),
        views: Vec::new(),
        streams: vec![first, second],
    };
    assert_eq!(config, expected);
    assert!(config.streams[0].durable && !config.streams[1].durable);
    let order: Vec<_> = config.streams[0].schema.iter().flat_map(|s| s["properties"].as_object()).flatten().collect();
    assert_eq!(order.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["z", "a"]);
}

#[test]
fn shorthand_forms_are_equivalent() {
    for (text, stats) in [
        ("stats = true", StatsEndpoint::At("/stats".into())),
        ("stats = false", StatsEndpoint::Off),
        ("stats = \"/x\"", StatsEndpoint::At("/x".into())),
    ] {
        assert_eq!(parsed(text).stats, stats);
    }
    assert_eq!(parsed("log = \"warn\"").log, LoggingConfig { level: LogLevel::Warn, json: None });
    assert_eq!(parsed("[log]\njson = true").log, LoggingConfig { level: LogLevel::Info, json: Some(true) });
    assert_eq!(parsed("cores = 0").cores.cores.as_deref(), Some("0"));
    for (text, rows) in [("false", None), ("\"unbounded\"", None), ("7", Some(7))] {
        assert_eq!(parsed(&format!("{STREAM}max_replay = {text}")).streams[0].max_replay, rows);
    }
    let json = "[[stream]]\nname = \"r\"\nschema = '''{\"properties\": {\"z\": {\"type\": [\"string\", \"null\"]}, \"a\": {\"type\": [\"string\", \"null\"]}}}'''";
    let tables = "[[stream]]\nname = \"r\"\nschema.properties.z.type = [\"string\", \"null\"]\n[stream.schema.properties.a]\ntype = [\"string\", \"null\"]";
    assert_eq!(parsed(json).streams, parsed(tables).streams);
    let live = format!("{STREAM}durable = false");
    assert!(!parsed(&live).streams[0].durable && parsed(&live).streams[0].schema.is_some());
}

#[test]
fn example_is_the_default_plus_three_streams() {
    let config = parsed(EXAMPLE_CONFIG);
    let names: Vec<_> = config.streams.iter().map(|stream| stream.name.as_str()).collect();
    assert_eq!(names, ["trades", "orders", "live"]);
    let expected = |stream: &StreamConfig| StreamConfig::new(stream.name.clone(), stream.schema.clone());
    assert_eq!(config.streams, config.streams.iter().map(expected).collect::<Vec<_>>());
    assert_eq!(BrokerConfig { streams: Vec::new(), ..config }, BrokerConfig::default());
}

/// Uncommenting the keys of the example file yields the default configuration.
#[test]
fn example_comments_show_the_defaults() {
    let mut shown = EXAMPLE_CONFIG.replace("\n#stats = true", "\nstats = true");
    for line in EXAMPLE_CONFIG.lines().filter(|line| line.starts_with('#') && !line.starts_with("# ")) {
        let without_default = [
            "#cores",
            "#writer_core",
            "#background_cores",
            "#control_listen",
            "#postgres_listen",
            "#unix_socket =",
            "#reader_threads",
            "#schema_file",
            "#env_suffix",
        ];
        if !without_default.iter().any(|key| line.starts_with(key)) {
            shown = shown.replacen(line, &line[1..], 1);
        }
    }
    let (shown, plain) = (parsed(&shown), parsed(EXAMPLE_CONFIG));
    assert_eq!(shown.streams[1].limits.max_message_bytes, Some(1 << 20));
    let mut streams = shown.streams.clone();
    streams[1].limits.max_message_bytes = None;
    assert_eq!(streams[1].lake.take(), Some(TableMaintenanceConfig::default()));
    assert_eq!(streams[1].exactly_once.take(), Some(false));
    let roles = std::mem::take(&mut streams[1].roles);
    assert_eq!(roles.key, Some(vec!["id".to_owned()]));
    assert_eq!(roles.unique, roles.key);
    assert_eq!((roles.time, roles.unique_window_us), (Some(None), Some(streamcast_proto::DEFAULT_UNIQUE_WINDOW_US)));
    assert_eq!(streams[1].published.take().as_deref(), Some("s3://bucket/prefix"));
    let retention = std::mem::take(&mut streams[1].retention);
    assert_eq!((retention.max_age_us, retention.max_bytes), (Some(Some(2_592_000_000_000)), Some(Some(20 << 30))));
    assert_eq!(shown.views[0].lateness, Some(Duration::from_secs(1)));
    assert_eq!(shown.s3.path_style, Some(true));
    assert!(shown.s3.endpoint.is_some() && shown.s3.region.is_some() && shown.s3.profile.is_some());
    assert_eq!(shown.log, LoggingConfig { level: LogLevel::Info, json: Some(false) });
    let (root, log) = (PathBuf::from("data"), LoggingConfig::default());
    assert_eq!(shown.root, Path::new("/etc/s/data"));
    let registry = shown.registry.expect("a registry");
    let bounds = (registry.broker_id, registry.control_max_bytes, registry.max_pending);
    let default = StreamRegistryConfig::default();
    assert_eq!(bounds, (default.broker_id, default.control_max_bytes, default.max_pending));
    assert_eq!(registry.profiles[0], StorageProfile::default());
    assert_eq!(registry.profiles[1].published.as_deref(), Some("s3://bucket/prefix"));
    assert_eq!(registry.history_guards[0].known_row, serde_json::json!({"id": 1}));
    assert_eq!(shown.auth.policy, Some("/etc/s/policy.toml".into()));
    assert_eq!(shown.tls.client_ca, Some("/etc/s/client-ca.pem".into()));
    let memory = MemoryConfig::default();
    let default = MemoryConfig {
        max_memory_bytes: Some(0),
        max_backlog_bytes: Some(memory.max_backlog_bytes()),
        max_shard_backlog_bytes: Some(memory.max_shard_backlog_bytes()),
        max_shard_buffer_bytes: Some(memory.max_shard_buffer_bytes()),
        max_shard_filter_bytes: Some(memory.max_shard_filter_bytes()),
        max_inbound_bytes: Some(memory.max_inbound_bytes()),
        shards: 0,
    };
    assert_eq!(shown.memory, default);
    let (disk, terabyte) = (DiskConfig::default(), 1 << 40);
    assert_eq!(shown.disk.low_bytes, Some(disk.low_bytes(terabyte)));
    assert_eq!(shown.disk.reserve_bytes, Some(disk.reserve_bytes(terabyte, 0)));
    assert_eq!(disk.reserve_bytes(terabyte, terabyte), 544 << 20);
    let query = QueryConfig::default();
    let (max_memory_bytes, max_spill_bytes) = (query.max_memory_bytes(&memory), query.max_spill_bytes(terabyte));
    assert_eq!(
        shown.query,
        QueryConfig { max_memory_bytes: Some(max_memory_bytes), max_spill_bytes: Some(max_spill_bytes), ..query }
    );
    assert!(Quota::ALL.into_iter().all(|quota| shown.quotas.limits.get(quota).is_some()));
    let relay = RelayConfig::new(shown.relays[0].upstream.clone());
    assert_eq!(RelayConfig { token_file: None, ca: None, ..shown.relays[0].clone() }, relay);
    let (auth, tls) = (AuthConfig::default(), TlsFilesConfig::default());
    assert_eq!(
        BrokerConfig {
            query,
            quotas: QuotaConfig::default(),
            published: None,
            disk: DiskConfig::default(),
            streams,
            root,
            log,
            auth,
            tls,
            memory,
            registry: None,
            relays: Vec::new(),
            views: Vec::new(),
            s3: S3AccessConfig::default(),
            ..shown
        },
        plain
    );
}

#[test]
fn errors_have_position_message_and_help() {
    let in_stream = |text: &str| format!("{STREAM}{text}");
    let json = |text: &str| format!("[[stream]]\nname = \"r\"\nschema = '''{text}'''");
    let table: &[(String, &str)] = &[
        (
            "lissen = \"x\"".into(),
            "1:1: unknown key `lissen` in the top level [config_unknown_key]\nhelp: did you mean `listen`?",
        ),
        (
            "\n\n  xyz = 1".into(),
            "3:3: unknown key `xyz` in the top level [config_unknown_key]\nhelp: known keys are listen, root, cores,",
        ),
        (
            "listen = \"8765\"".into(),
            "1:10: invalid listen address `8765`, expected ADDRESS:PORT [config_invalid_address]",
        ),
        ("listen = 8765".into(), "1:10: `listen` must be a string, not 8765 [config_invalid_value]"),
        ("root = \"\"".into(), "1:8: a path must not be empty"),
        ("cores = \"one\"".into(), "1:9: invalid core list `one`: `one` is not a number"),
        ("cores = -1".into(), "1:9: `cores` must be"),
        ("registry = 1".into(), "1:12: `registry` must be a table, not 1"),
        ("[registry]\nbroker_id = \"\"".into(), "2:13: `broker_id` must be 1 to 128 bytes"),
        (
            "[registry]\nmax_pendin = 1".into(),
            "2:1: unknown key `max_pendin` in [registry] [config_unknown_key]\nhelp: did you mean `max_pending`?",
        ),
        ("[registry.profiles]".into(), "1:2: [registry.profiles] needs a profile"),
        ("[registry.profiles.a]".into(), "1:1: missing key `revision` in [registry.profiles.a] [config_missing_key]"),
        (
            "[registry.profiles.a]\nrevision = \"1\"\npublished = \"/x\"".into(),
            "3:13: `published` must be an s3://bucket/prefix or file:///path URI",
        ),
        (
            "[registry.profiles.a]\nrevision = \"1\"\npublished = \"s3://buck et/x\"".into(),
            "3:13: invalid table location \"s3://buck et/x\": a bucket name may contain only letters",
        ),
        (
            in_stream("published = \"s3://b/a//b\""),
            "4:13: invalid table location \"s3://b/a//b\": an object key must not have an empty",
        ),
        (
            in_stream("published = \"s3://b/../up\""),
            "4:13: invalid table location \"s3://b/../up\": an object key must not have an empty",
        ),
        (
            in_stream("published = \"file:///a/../b\""),
            "4:13: invalid table location \"file:///a/../b\": the path contains `..`",
        ),
        ("[registry.history_guards.a]\nknown_offset = 0".into(), "2:16: `known_offset` must be"),
        (
            "[registry.history_guards.a]\nknown_offset = 1".into(),
            "1:1: missing key `stream_id` in [registry.history_guards.a]",
        ),
        ("control_listen = \"x\"".into(), "1:18: invalid listen address `x`"),
        ("listen = \"::1\"\nlisten = \"::1\"".into(), "2:1: invalid TOML: duplicate key"),
        ("writer_core = \"7\"".into(), "1:15: `writer_core` must be an integer from 0 to 8191, not the string"),
        ("group_rows = 0".into(), "1:14: `group_rows` must be an integer from 1 to 1000000, not 0"),
        ("group_rows = \"many\"".into(), "1:14: `group_rows` must be an integer"),
        ("transport_max_bytes = 99999999999999999999999".into(), "1:23: `transport_max_bytes` must be"),
        (
            "keepalive_ping_s = nan".into(),
            "1:20: `keepalive_ping_s` must be a whole number of seconds from 1 to 86400, not nan",
        ),
        ("keepalive_ping_s = \"1500ms\"".into(), "1:20: `keepalive_ping_s` must be a whole number of seconds"),
        (
            "max_inbound_bytes = \"64M\"".into(),
            "1:21: `max_inbound_bytes` must be a size from \"1MiB\" to \"1TiB\", not",
        ),
        ("max_inbound_bytes = \"1KiB\"".into(), "1:21: `max_inbound_bytes` must be a size"),
        ("group_rows = \"1KiB\"".into(), "1:14: `group_rows` must be an integer"),
        (in_stream("max_age = \"30\""), "4:11: `max_age` must be a positive duration"),
        (in_stream("max_age = 0"), "4:11: `max_age` must be a positive duration"),
        (in_stream("max_bytes = 0"), "4:13: `max_bytes` must be a positive size"),
        ("[[stream]]\nname = \"r\"\nmax_bytes = 9".into(), "3:13: `max_bytes` needs a durable stream"),
        (
            in_stream("max_age = 9\n[registry.history_guards.r]\nstream_id = 'x'\nknown_offset = 1\nknown_row = {}"),
            "4:11: `max_age` is set for a stream with a history guard",
        ),
        ("keepalive_ping_s = -1".into(), "1:20: `keepalive_ping_s` must be"),
        ("stats = \"/\"".into(), "1:9: `stats` must be true, false, or an absolute path"),
        ("stats = \"stats\"".into(), "1:9: `stats` must be"),
        ("auth = 1".into(), "1:8: `auth` must be a table, not 1"),
        ("auth = [\"a\", \"b\"]".into(), "1:8: `auth` must be a table, not an array"),
        ("auth = 1979-05-27".into(), "1:8: `auth` must be a table, not a date or time"),
        ("registry.profiles = 1".into(), "1:21: `profiles` must be a table, not 1"),
        (
            "[lake]\nseal_every_s = 0".into(),
            "2:16: `seal_every_s` must be a number of seconds from 0.01 to 86400, not 0",
        ),
        ("[s3]\nsession_token = \"x\"".into(), "2:1: `session_token` is not accepted in the configuration"),
        ("[auth]".into(), "1:1: [auth] needs `policy` or `keys` [config_incomplete_section]"),
        ("[tls]\nkernel = \"on\"".into(), "2:10: `kernel` must be \"auto\" or \"off\", not the string \"on\""),
        ("[tls]\ncert = \"c\"".into(), "1:1: [tls] needs both `cert` and `key`"),
        ("insecure = 1".into(), "1:12: `insecure` must be a boolean, not 1"),
        (
            "log = \"debgu\"".into(),
            "1:7: unknown log level `debgu`, expected error, warn, info, debug or trace [config_invalid_value]\nhelp: did you mean `debug`?",
        ),
        (
            "log = { levle = \"info\" }".into(),
            "1:9: unknown key `levle` in [log] [config_unknown_key]\nhelp: did you mean `level`?",
        ),
        ("log = 3".into(), "1:7: `log` must be a level or a table"),
        ("a = ".into(), "1:5: invalid TOML: "),
        ("a = 07".into(), "1:5: invalid TOML: "),
        ("a = \"b\\q\"".into(), "1:8: invalid TOML: "),
        ("[lake]\n[lake]".into(), "2:2: invalid TOML: duplicate"),
        ("a = true b".into(), "1:5: invalid TOML: "),
        ("[[stream]]\nname = trades".into(), "2:8: invalid TOML: the string \"trades\" needs quotes"),
        ("root = /var/lib/s # here".into(), "1:8: invalid TOML: the string \"/var/lib/s\" needs quotes"),
        (
            "listen = 127.0.0.1:8765\nroot = \"r\"".into(),
            "1:10: invalid TOML: the string \"127.0.0.1:8765\" needs quotes",
        ),
        ("cores = 0-3".into(), "1:9: "),
        ("[[stream]]\nsort_by = [ts, id]".into(), "2:12: invalid TOML: the string \"ts\" needs quotes"),
        ("[stream]\nname = \"r\"".into(), "1:1: `stream` must be an array of tables, each headed [[stream]]"),
        ("stream = [1]".into(), "1:11: `stream` must be an array of tables"),
        ("[[stream]]".into(), "1:1: missing key `name` in [[stream]] [config_missing_key]"),
        (in_stream("compression = true"), "4:1: top-level key `compression` in [[stream]] [config_misplaced_key]"),
        (
            "[[stream]]\nnaem = \"x\"".into(),
            "2:1: unknown key `naem` in [[stream]] [config_unknown_key]\nhelp: did you mean `name`?",
        ),
        (in_stream("\n[[stream]]\nname = \"r\""), "6:8: stream `r` is already declared on line 2"),
        (
            in_stream("\n[[stream]]\nname = \"a/b\"\nschema.properties.i.type = \"string\""),
            "6:8: stream name \"a/b\" contains the invalid character '/'",
        ),
        ("[[stream]]\nname = \"\"\nschema.properties.i.type = \"string\"".into(), "2:8: a durable stream needs a name"),
        ("[[stream]]\nname = \"/a\"".into(), "2:8: stream name `/a` starts with a slash [config_invalid_stream_name]"),
        (format!("[[stream]]\nname = \"{}\"", "x".repeat(300)), "2:8: stream name `xxxxxx"),
        ("[[stream]]\nname = \"r\"\nexactly_once = true".into(), "3:16: `exactly_once` needs a durable stream"),
        ("[[stream]]\nname = \"r\"\nslow = \"replay\"".into(), "3:8: `slow = \"replay\"` needs a durable stream"),
        (in_stream("slow = \"stop\""), "4:8: `slow` must be \"drop\" or \"replay\", not the string \"stop\""),
        (in_stream("sort_by = [\"j\"]"), "4:12: sort column `j` is not a column of the schema"),
        (in_stream("sort_by = [\"i\", \"i\"]"), "4:17: sort column `i` is listed twice"),
        (
            "[[stream]]\nname = \"t\"\ndurable = true\nsort_by = [\"i\"]".to_owned(),
            "4:12: sort column `i` needs a schema",
        ),
        (in_stream("sort_by = \"i\""), "4:11: `sort_by` must be an array, not the string"),
        (in_stream("max_replay = -1"), "4:14: `max_replay` must be a number of rows, or \"unbounded\""),
        (in_stream("max_replay = true"), "4:14: `max_replay` must be"),
        (in_stream("limits = 3"), "4:10: `limits` must be a table"),
        (
            "[lake]\nacknowledge = \"disk\"".into(),
            "2:15: `acknowledge` must be \"journal\" or \"table\", not the string",
        ),
        (
            in_stream("[stream.lake]\nmaintain = false\nacknowledge = \"table\""),
            "6:15: `acknowledge = \"table\"` needs `maintain = true`",
        ),
        (in_stream("[stream.limits]\nmax_backlog = 0"), "5:15: `max_backlog` must be an integer from 1"),
        (
            in_stream("[stream.limits]\nmax_message_bytes = 2000000"),
            "5:21: `max_message_bytes` is 2000000, above the `transport_max_bytes` of 1048576",
        ),
        (
            in_stream("[stream.limits]\nmax_replay = 1"),
            "5:1: unknown key `max_replay` in [stream.limits] [config_unknown_key]\nhelp: known keys are",
        ),
        (in_stream("schema_file = \"x.json\""), "4:15: `schema` and `schema_file` are both set"),
        (
            "[[stream]]\nname = \"r\"\nschema_file = \"no/such.json\"".into(),
            "3:15: /etc/s/no/such.json: cannot read the file: No such file",
        ),
        ("[[stream]]\nname = \"r\"\nschema = 1".into(), "3:10: `schema` must be a table or a JSON string, not 1"),
        (
            "[[stream]]\nname = \"r\"\nschema = { a = 1979-05-27 }".into(),
            "3:16: a date or time cannot be converted to JSON",
        ),
        ("[[stream]]\nname = \"r\"\nschema = { a = inf }".into(), "3:16: inf cannot be converted to JSON"),
        ("[[stream]]\nname = \"r\"\nschema = {}".into(), "3:10: `schema`: "),
        (json("{\"properties\": {}}"), "3:10: `schema`: "),
        (
            json("{\"a\": 1,\n \"a\": 2}"),
            "3:10: invalid JSON: duplicate key \"a\" at line 2 column 4 of the schema [config_invalid_json]",
        ),
        (json("{"), "3:10: invalid JSON: EOF while parsing an object at line 1 column 1"),
    ];
    for (text, expected) in table {
        let found = error_text(text);
        assert!(found.starts_with(expected), "{text}\n expected {expected}\n found    {found}");
    }
}

#[test]
fn schema_files_are_relative_and_report_their_own_positions() {
    let directory = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &[u8]| std::fs::write(directory.path().join(name), text).expect("a file");
    write("good.json", br#"{"properties": {"i": {"type": "integer"}}, "required": ["i"]}"#);
    write("bad.json", b"{\n \"properties\": }");
    write("latin.json", b"{\n \"\xff\": 1}");
    write("empty.json", b"{}");
    let path = directory.path().join("streamcast.toml");
    let load = |schema: &str| {
        write("streamcast.toml", format!("[[stream]]\nname = \"r\"\nschema_file = \"{schema}\"\n").as_bytes());
        let found = BrokerConfig::load(&path);
        found.map_err(|error| error.to_string().replace(&*directory.path().to_string_lossy(), "D"))
    };
    assert!(load("good.json").is_ok_and(|config| config.streams[0].durable));
    for (schema, expected) in [
        ("bad.json", "D/bad.json:2:16: invalid JSON: expected value"),
        ("latin.json", "D/streamcast.toml:3:15: D/latin.json:2:3: invalid UTF-8"),
        ("empty.json", "D/streamcast.toml:3:15: D/empty.json: "),
        (".", "D/streamcast.toml:3:15: D/.: cannot read the file: "),
    ] {
        let found = load(schema).expect_err(schema);
        assert!(found.starts_with(expected), "{found}");
    }
    write("streamcast.toml", b"# \xc3\n");
    let error = BrokerConfig::load(&path).expect_err("half a character").to_string();
    assert!(error.ends_with("streamcast.toml:1:3: invalid UTF-8"), "{error}");
}

#[test]
fn non_loopback_needs_auth_and_tls_needs_cert_and_key() {
    for (listen, insecure, is_valid) in [
        ("127.0.0.1:1", false, true),
        ("[::1]:1", false, true),
        ("0.0.0.0:1", false, false),
        ("[::]:1", false, false),
        ("10.0.0.1:1", true, true),
    ] {
        let listen = parse_listen(listen).expect(listen);
        assert_eq!(BrokerConfig { listen, insecure, ..BrokerConfig::default() }.check().is_ok(), is_valid, "{listen}");
        let auth = AuthConfig { policy: None, keys: Some("keys.json".into()) };
        assert!(BrokerConfig { listen, auth, ..BrokerConfig::default() }.check().is_ok(), "{listen}");
    }
    for (cert, key, client_ca, is_valid) in
        [(1, 1, 0, true), (1, 1, 1, true), (1, 0, 0, false), (0, 1, 0, false), (0, 0, 1, false), (0, 0, 0, false)]
    {
        let path = |given| (given == 1).then(|| "x.pem".into());
        let tls = TlsFilesConfig {
            cert: path(cert),
            key: path(key),
            client_ca: path(client_ca),
            kernel: KernelTlsMode::Auto,
        };
        assert_eq!(
            BrokerConfig { tls, ..BrokerConfig::default() }.check().is_ok(),
            is_valid,
            "{cert} {key} {client_ca}"
        );
    }
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in "\\PC{0,200}") {
        let _ = parse(&text);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = parse(&String::from_utf8_lossy(&bytes));
    }

    /// A random edit of the example file either parses or gives an error with a valid position and an excerpt.
    #[test]
    fn errors_in_a_mutated_example_have_a_position(at in 0..EXAMPLE_CONFIG.len(), cut in 0..40usize, put in "[a-z0-9=\\[\\]{}\"'.,#\n -]{0,12}") {
        let mut bytes = EXAMPLE_CONFIG.as_bytes().to_vec();
        let end = (at + cut).min(bytes.len());
        bytes.splice(at..end, put.into_bytes());
        let text = String::from_utf8_lossy(&bytes);
        if let Err(error) = parse(&text) {
            let (line, column) = error.position().expect("a position");
            let written = text.split('\n').nth(line - 1).map(|line| line.chars().count());
            prop_assert!(written.is_some_and(|width| column <= width + 1), "{}", error);
            let source = text.split('\n').nth(line - 1).unwrap_or_default();
            let may_hold_secret = ["://", "secret", "token", "passw", "access_key"].iter().any(|it| source.contains(it));
            prop_assert!(error.excerpt().is_some() || may_hold_secret);
        }
    }
}

#[test]
fn secrets_are_not_echoed_in_errors() {
    for text in [
        format!("{STREAM}published = 's3://id:SECRET@bucket/p'"),
        format!("{STREAM}published = 's3://bucket/p?key=SECRET'"),
        "[s3]\naws_secret_access_key = 'SECRET'".to_owned(),
        "published = 's3://id:SECRET@bucket/p'".to_owned(),
        "s3.env_suffix = 'a/SECRET'".to_owned(),
        "[registry.profiles.a.s3]\naccess_key_id = 'SECRET'".to_owned(),
    ] {
        let error = parse(&text).expect_err("an error");
        assert!(error.position().is_some() && error.excerpt().is_none(), "{text}");
        assert!(!error.to_string().contains("SECRET"), "{error}");
    }
}
