//! The publish and connect scenarios of the conformance suite's client tier, for any server.
//!
//! Usage: `client-scenarios URL SCENARIO`. tests/client/test_rust_client.py provides the streams. When a scenario prints
//! `kill`, `stop` or `start`, the test does that to the server and answers with a line.

mod catch_up;
mod reads;
mod store;

use std::error::Error;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};
use streamcast_client::{
    Client, ClientError, DecodedCloseReason as Reason, NotReplayableReason as Why, PublishError, Start, SubscribeError,
    Subscription, SubscriptionBuilder,
};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, url, scenario] = &arguments[..] else { return Err("usage: client-scenarios URL SCENARIO".into()) };
    let client = &Client::new(url)?;
    match scenario.as_str() {
        "reads" => reads::run(client).await,
        "catch_up" => catch_up::run(client).await,
        "catch_up_rounds" => catch_up::rounds(client).await,
        "retention" => catch_up::retention(client).await,
        "remote_cursor" => catch_up::remote_cursor(client).await,
        name if name.starts_with("store/") => store::run(client, name).await,
        "publish_and_connect" => publish_and_connect(client).await,
        "send_many_and_recv_many" => send_many_and_recv_many(client).await,
        "submit_pipelines" => submit_pipelines(client).await,
        "rejected_rows" => rejected_rows(client).await,
        "where" => filters(client).await,
        "column_types" => column_types(client).await,
        "cursor_over_server_restart" => cursor_over_server_restart(client).await,
        "errors_of_connect" => errors_of_connect(client).await,
        "exactly_once_publisher" => exactly_once_publisher(client).await,
        "superseded" => superseded(client).await,
        "server_stop" => server_stop(client).await,
        "too_slow" => too_slow(client).await,
        "large_row" => large_row(client).await,
        "exactly_once_across_kill" => exactly_once_across_kill(client).await,
        _ => Err("unknown scenario".into()),
    }
}

fn row(id: u64, name: Option<&str>) -> Value {
    json!({"id": id, "price": id as f64 + 0.5, "name": name})
}

fn rows(ids: RangeInclusive<u64>) -> impl Iterator<Item = Value> {
    ids.map(|id| row(id, None))
}

fn server(action: &str) -> Outcome {
    println!("{action}");
    Ok(std::io::stdin().read_line(&mut String::new()).map(drop)?)
}

async fn replay(client: &Client, stream: &str) -> Outcome<Subscription<Value>> {
    Ok(client.subscription(stream).start(Start::Earliest).connect().await?)
}

async fn next(subscription: &mut Subscription<Value>) -> Outcome<Value> {
    Ok(subscription.recv().await?.ok_or("the subscription ended")?.data)
}

/// Checks that the next rows have `ids` as both their ids and their offsets.
async fn expect_ids(subscription: &mut Subscription<Value>, ids: impl IntoIterator<Item = u64>) -> Outcome {
    for id in ids {
        let row = subscription.recv().await?.ok_or("the subscription ended")?;
        assert_eq!((row.offset, row.data["id"].as_u64()), (Some(id), Some(id)));
    }
    Ok(())
}

async fn publish_and_connect(client: &Client) -> Outcome {
    let mut subscription = client.subscription("r").connect::<Value>().await?;
    let publisher = client.publisher("r").connect().await?;
    assert_eq!(publisher.send(&row(1, Some("é"))).await?, Some(1));
    let got = subscription.recv().await?.ok_or("no row")?;
    assert_eq!((got.offset, got.ts.is_some(), got.data), (Some(1), true, row(1, Some("é"))));
    assert_eq!(subscription.greeting().stream, "r");
    assert_eq!(client.publisher("lv").connect().await?.send(&row(1, None)).await?, None);
    publisher.close().await?;
    Ok(subscription.close().await?)
}

async fn send_many_and_recv_many(client: &Client) -> Outcome {
    let offsets: Vec<_> = (1..=1000).map(Some).collect();
    assert_eq!(client.publisher("r").connect().await?.send_many(rows(1..=1000)).await?, offsets);
    let (mut subscription, mut got) = (replay(client, "r").await?, Vec::new());
    while got.len() < 1000 {
        let batch = subscription.recv_many(300).await?;
        assert!((1..=300).contains(&batch.len()));
        got.extend(batch.iter().map(|row| row.offset));
    }
    assert_eq!(got, offsets);
    Ok(())
}

async fn submit_pipelines(client: &Client) -> Outcome {
    let (publisher, mut acks) = (client.publisher("r").connect().await?, Vec::new());
    for row in rows(1..=500) {
        acks.push(publisher.submit(&row).await?);
    }
    for (ack, offset) in acks.into_iter().zip(1..) {
        assert_eq!(ack.await?, Some(offset));
    }
    Ok(())
}

async fn rejected_rows(client: &Client) -> Outcome {
    for publisher in [client.publisher("r"), client.publisher("x").exactly_once("p")] {
        let (publisher, mut acks) = (publisher.connect().await?, Vec::new());
        for row in [row(1, None), json!({"id": "x", "price": 1.5}), row(3, None), json!({"zz": 1}), row(5, None)] {
            acks.push(publisher.submit(&row).await?);
        }
        let outcomes = futures_util::future::join_all(acks).await;
        use PublishError::Rejected;
        let is_expected =
            matches!(outcomes[..], [Ok(Some(1)), Err(Rejected(_)), Ok(Some(2)), Err(Rejected(_)), Ok(Some(3))]);
        assert!(is_expected, "{outcomes:?}");
    }
    Ok(())
}

async fn filters(client: &Client) -> Outcome {
    let mut live = client.subscription("r").filter(&json!({"name": ["a", null]})).connect().await?;
    let batch = [row(1, Some("a")), row(2, Some("b")), row(3, None), row(4, Some("a"))];
    client.publisher("r").connect().await?.send_many(batch).await?;
    expect_ids(&mut live, [1, 3, 4]).await?;
    let replay = client.subscription("r").start(Start::Offset(1)).filter(&json!({"name": "b"}));
    expect_ids(&mut replay.connect().await?, [2]).await
}

async fn column_types(client: &Client) -> Outcome {
    let value = json!({"h": "00ff", "p": {"x": 1.5, "y": null}, "m": {"b": 1, "a": 2}, "l": [1, null, 3]});
    let mut live = client.subscription("types").connect().await?;
    client.publisher("types").connect().await?.send(&value).await?;
    assert_eq!(next(&mut live).await?, value);
    let replay = client.subscription("types").start(Start::Offset(1)).filter(&json!({"h": "00FF"}));
    assert_eq!(next(&mut replay.connect().await?).await?, value);
    Ok(())
}

async fn cursor_over_server_restart(client: &Client) -> Outcome {
    let resume = || client.subscription("r").cursor_file("cursor").connect();
    let mut subscription = resume().await?;
    client.publisher("r").connect().await?.send_many(rows(1..=100)).await?;
    expect_ids(&mut subscription, 1..=40).await?;
    subscription.close().await?;
    for (action, ids) in [("kill", 41..=70), ("stop", 71..=100)] {
        server(action)?;
        server("start")?;
        let mut subscription = resume().await?;
        expect_ids(&mut subscription, ids).await?;
        subscription.commit().await?;
    }
    Ok(())
}

async fn refusal(subscription: SubscriptionBuilder) -> Outcome<Reason> {
    match subscription.connect::<Value>().await {
        Err(SubscribeError::Client(ClientError::Closed(closed))) => Ok(closed.kind),
        other => Err(format!("not refused: {other:?}").into()),
    }
}

async fn errors_of_connect(client: &Client) -> Outcome {
    let at = |stream, offset| client.subscription(stream).start(Start::Offset(offset));
    assert!(matches!(refusal(client.subscription("nope")).await?, Reason::NoSuchStream(_)));
    assert!(matches!(refusal(client.subscription("r").filter(&json!({"zz": 1}))).await?, Reason::BadRequest(_)));
    assert_eq!(refusal(at("lv", 1)).await?, Reason::NotReplayable(Why::NotDurable));
    client.publisher("short").connect().await?.send_many(rows(1..=5)).await?;
    let ahead = Why::Ahead { offset: Some(99), end_offset: Some(6) };
    assert_eq!(refusal(at("short", 99)).await?, Reason::NotReplayable(ahead));
    // A server with the batch API serves rows beyond `max_replay` over HTTP.
    if client.describe_stream("short").await.is_ok() {
        expect_ids(&mut at("short", 1).connect().await?, 1..=5).await?;
    } else {
        let too_old = Why::TooOld { offset: Some(1), behind: Some(5), max_replay: Some(3) };
        assert_eq!(refusal(at("short", 1)).await?, Reason::NotReplayable(too_old));
    }
    let Err(PublishError::Client(error)) = client.publisher("r").exactly_once("p").connect().await else {
        return Err("a plain stream accepted a publisher id".into());
    };
    assert!(matches!(&*error, ClientError::Closed(closed) if closed.kind == Reason::ExactlyOnceUnavailable));
    Ok(())
}

async fn exactly_once_publisher(client: &Client) -> Outcome {
    let from = |first| client.publisher("x").first_sequence("p", first).connect();
    let publisher = from(1).await?;
    assert_eq!(publisher.initial_sequence(), Some(0));
    assert_eq!(publisher.send(&row(1, None)).await?, Some(1));
    assert_eq!(publisher.send_many(rows(2..=3)).await?, [Some(2), Some(3)]);
    publisher.close().await?;
    assert_eq!(from(1).await?.send(&row(1, None)).await?, Some(1), "a duplicate");
    assert!(matches!(from(9).await, Err(PublishError::SequenceGap { expected: 4, got: 9 })));
    assert_eq!(from(4).await?.initial_sequence(), Some(3));
    Ok(())
}

async fn superseded(client: &Client) -> Outcome {
    let old = client.publisher("x").exactly_once("p").connect().await?;
    old.send(&row(1, None)).await?;
    let new = client.publisher("x").exactly_once("p").connect().await?;
    assert_eq!(new.send(&row(2, None)).await?, Some(2));
    assert!(matches!(old.send(&row(2, None)).await, Err(PublishError::Superseded)));
    Ok(())
}

async fn server_stop(client: &Client) -> Outcome {
    let mut resuming = client.subscription("r").connect().await?;
    let mut single = client.subscription("r").retry_timeout(Some(Duration::ZERO)).connect::<Value>().await?;
    // Both subscriptions are polled, so that they answer the close frame.
    let resumed = tokio::spawn(async move { expect_ids(&mut resuming, [1]).await.is_ok() });
    let ended = tokio::spawn(async move { single.recv().await.is_err() && matches!(single.recv().await, Ok(None)) });
    server("stop")?;
    assert!(ended.await?);
    server("start")?;
    client.publisher("r").connect().await?.send(&row(1, None)).await?;
    assert!(resumed.await?);
    Ok(())
}

async fn too_slow(client: &Client) -> Outcome {
    let mut resuming = client.subscription("slow").connect().await?;
    let mut single = client.subscription("slow").retry_timeout(Some(Duration::ZERO)).connect::<Value>().await?;
    let (publisher, name) = (client.publisher("slow").connect().await?, "x".repeat(4000));
    for first in (1..=3000).step_by(50) {
        publisher.send_many((first..first + 50).map(|id| row(id, Some(&name)))).await?;
    }
    let error = loop {
        if let Err(error) = single.recv().await {
            break error;
        }
    };
    assert!(
        matches!(error, SubscribeError::Client(ClientError::Closed(closed)) if closed.kind == Reason::TooSlow(Some(4)))
    );
    expect_ids(&mut resuming, 1..=3000).await
}

async fn large_row(client: &Client) -> Outcome {
    let large = row(1, Some(&"x".repeat((1 << 20) - 60)));
    client.publisher("r").connect().await?.send(&large).await?;
    assert!(next(&mut replay(client, "r").await?).await? == large);
    Ok(())
}

async fn exactly_once_across_kill(client: &Client) -> Outcome {
    let (publisher, mut acks) = (client.publisher("x").exactly_once("p").connect().await?, Vec::new());
    for id in 1..=1000 {
        acks.push(publisher.submit(&row(id, None)).await?);
        if id % 300 == 150 {
            server("kill")?;
            server("start")?;
        }
    }
    for (ack, id) in acks.into_iter().zip(1..) {
        assert!(ack.await?.is_none_or(|offset| offset == id));
    }
    assert_eq!(publisher.send(&row(1001, None)).await?, Some(1001));
    expect_ids(&mut replay(client, "x").await?, 1..=1001).await
}
