//! The start of a connection: TLS, then a cancel request or a login.

use std::net::IpAddr;
use std::sync::Arc;

use data_encoding::BASE64;
use pgwire::messages::startup::{Authentication, NegotiateProtocolVersion, SecretKey, Startup};
use pgwire::messages::{PgWireBackendMessage, PgWireFrontendMessage};
use streamcast_api::SqlSession;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::connection::Connection;
use crate::error::{INVALID_AUTHORIZATION, PROTOCOL_VIOLATION, PgError, Result};
use crate::server::SharedState;
use crate::session::Session;
use crate::settings::SessionSettings;

/// The requests that may precede a startup message: the length 8, and a code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

/// The first byte of a TLS handshake, with which a client may also begin.
const TLS_HANDSHAKE: u8 = 22;

/// The user that is asked for no password, and gets the policy's anonymous grants.
const ANONYMOUS_USER: &str = "anonymous";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Plain,
    Tls,
    TlsWithClientCertificate,
}

/// Returns `None` after a cancel request.
pub(crate) async fn log_in(socket: TcpStream, peer: IpAddr, shared: &Arc<SharedState>) -> Result<Option<Session>> {
    let (mut connection, transport) = negotiate_tls(socket, shared).await?;
    let startup = match connection.receive().await? {
        PgWireFrontendMessage::Startup(startup) => startup,
        PgWireFrontendMessage::CancelRequest(request) => {
            if let SecretKey::I32(secret) = request.secret_key {
                shared.cancel(request.pid, secret);
            }
            return Ok(None);
        }
        _ => return Err(PgError::fatal(PROTOCOL_VIOLATION, "expected a startup message")),
    };
    connection.context.awaiting_frontend_startup = false;
    let admitted = async {
        let client = authenticate(&mut connection, &startup, transport, peer, shared).await?;
        Ok::<_, PgError>((client, SessionSettings::new(&startup.parameters)?, shared.register()?))
    };
    match admitted.await {
        Ok((client, settings, registration)) => Ok(Some(Session::new(connection, client, settings, registration))),
        Err(mut error) => {
            error.is_fatal = true;
            connection.send(&error.to_message())?;
            connection.flush().await?;
            Err(error)
        }
    }
}

/// Reads exactly the requests that precede the handshake, so that no plaintext is taken for a part of the session.
async fn negotiate_tls(mut socket: TcpStream, shared: &SharedState) -> Result<(Connection, Transport)> {
    let certificates = shared.http.certificates();
    let mut request = [0; 8];
    socket.peek(&mut request[..1]).await?;
    if request[0] != TLS_HANDSHAKE || certificates.is_none() {
        socket.read_exact(&mut request).await?;
        if request == GSS_REQUEST {
            socket.write_all(b"N").await?;
            socket.read_exact(&mut request).await?;
        }
        if request == SSL_REQUEST {
            socket.write_all(if certificates.is_some() { b"S" } else { b"N" }).await?;
        }
        if request != SSL_REQUEST || certificates.is_none() {
            let already_read = if request == SSL_REQUEST { &[] } else { &request[..] };
            return Ok((Connection::new(Box::new(socket), already_read), Transport::Plain));
        }
    }
    let mut config = certificates.map(|it| Arc::unwrap_or_clone(it.current())).ok_or_else(|| refused("TLS is off"))?;
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    let socket = TlsAcceptor::from(Arc::new(config)).accept(socket).await?;
    let has_certificate = socket.get_ref().1.peer_certificates().is_some();
    let transport = if has_certificate { Transport::TlsWithClientCertificate } else { Transport::Tls };
    Ok((Connection::new(Box::new(socket), &[]), transport))
}

fn refused(reason: &str) -> PgError {
    PgError::fatal(INVALID_AUTHORIZATION, reason)
}

async fn authenticate(
    connection: &mut Connection,
    startup: &Startup,
    transport: Transport,
    peer: IpAddr,
    shared: &SharedState,
) -> Result<SqlSession> {
    let extensions: Vec<String> = startup.parameters.keys().filter(|name| name.starts_with("_pq_.")).cloned().collect();
    if startup.protocol_number_minor > 0 || !extensions.is_empty() {
        let version = NegotiateProtocolVersion::new(3 << 16, extensions);
        connection.send(&PgWireBackendMessage::NegotiateProtocolVersion(version))?;
    }
    let certificates = shared.http.certificates();
    if certificates.is_some_and(|it| it.requires_client_certificate())
        && transport != Transport::TlsWithClientCertificate
    {
        return Err(refused("a client certificate is required"));
    }
    let user = startup.parameters.get("user").map_or("", String::as_str);
    let needs_password = shared.http.checks_credentials() && user != ANONYMOUS_USER;
    if transport == Transport::Plain && !peer.is_loopback() && (needs_password || certificates.is_some()) {
        return Err(refused("TLS is required: give the broker a certificate, and connect with sslmode=verify-full"));
    }
    let mut authorization = None;
    if needs_password {
        connection.send(&PgWireBackendMessage::Authentication(Authentication::CleartextPassword))?;
        connection.flush().await?;
        let PgWireFrontendMessage::PasswordMessageFamily(message) = connection.receive().await? else {
            return Err(PgError::fatal(PROTOCOL_VIOLATION, "expected a password"));
        };
        let password = message.into_password()?.password;
        let is_token = password.starts_with("eyJ") && password.matches('.').count() == 2;
        authorization = Some(match is_token {
            true => format!("Bearer {password}"),
            false => format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes())),
        });
    }
    Ok(shared.http.open_sql_session(authorization, peer).await?)
}
