//! TLS and credentials.

use std::path::Path;
use std::process::Command;

use streamcast_client::{ApiError, Client, ClientError, Start, SubscribeError};

use super::{Item, item, with_broker};

/// Creates a certificate, a reader with a password and a writer with an API key, which it returns.
fn enable_security(directory: &Path) -> String {
    let script = r#"
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key.pem -out cert.pem \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE
        printf '[[principal]]\nname = "reader"\npassword = "%s"\ngrants = { "data.read" = "items" }\n' \
            "$(echo 'p@ss/word' | "$0" keys password)" > policy.toml
        printf '[auth]\npolicy = "policy.toml"\nkeys = "keys.json"\n[tls]\ncert = "cert.pem"\nkey = "key.pem"\n' >> streamcast.toml
        "$0" keys add writer --grant data.publish=items --file keys.json"#;
    let mut shell = Command::new("sh");
    let output = shell.args(["-ec", script, env!("CARGO_BIN_EXE_streamcast-uring")]).current_dir(directory).output();
    let output = output.expect("the shell runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

async fn refusal(client: &Client) -> ClientError {
    match client.subscription("items").connect::<Item>().await {
        Err(SubscribeError::Client(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[test]
fn certificate_and_credentials_are_checked() {
    with_broker(async |broker, _| {
        let key = enable_security(broker.directory.path());
        broker.restart();
        let url = format!("wss://{}", broker.address);
        let trusting = || Client::builder(&url).ca_file(broker.directory.path().join("cert.pem"));
        let writer = trusting().token(&key).build()?;
        let reader = trusting().basic_auth("reader", "p@ss/word").build()?;

        writer.publisher("items").connect().await?.send(&item(1)).await?;
        writer.insert("items", &[item(2)], None).await?;
        let mut rows = reader.subscription("items").start(Start::Offset(2)).connect::<Item>().await?;
        assert_eq!(rows.recv().await?.map(|row| row.data), Some(item(2)));

        assert!(matches!(refusal(&trusting().build()?).await, ClientError::Http(error) if error.status() == 401));
        assert!(matches!(refusal(&writer).await, ClientError::Http(error) if error.status() == 403));
        assert!(matches!(reader.insert("items", &[item(3)], None).await, Err(ApiError::Broker { status: 403, .. })));
        assert!(matches!(refusal(&Client::builder(&url).token(&key).build()?).await, ClientError::Tls { .. }));
        Ok(())
    });
}
