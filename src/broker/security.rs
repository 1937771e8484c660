//! Authentication and TLS setup from the configuration, and the SIGHUP reload of policy, keys and certificates.

use std::net::{SocketAddr, TcpStream};

use streamcast_auth::{AuthPolicyPaths, Authenticator, CrossSiteRules, GroupSecret, SignerSource};
use streamcast_config::{BrokerConfig, KernelTlsMode};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::SignerList;
use streamcast_session::{EstablishedTlsSession, KernelTls, ReloadableTlsConfig, RustlsRecordLayer, TlsFiles};
use streamcast_shards::TlsMode;
use streamcast_store::ObjectStoreClient;
use streamcast_streams::store_config;
use streamcast_sys::{BackgroundNiceLevel, PanicMonitor, ThreadCpuAssignment};

use super::credential_watcher::CredentialWatcher;
use super::error::BrokerError;
use super::server::enter_background;

/// Builds the authenticator for `config`. With a registry but no policy, only the broker's user may use the control API.
/// Credential-checking threads call `init_thread` when they start.
pub(crate) fn open_authenticator(
    config: &BrokerConfig,
    init_thread: impl Fn() + Send + Clone + 'static,
    panic_monitor: &PanicMonitor,
) -> Result<Authenticator, BrokerError> {
    let sources = AuthPolicyPaths { policy: config.auth.policy.clone(), keys: config.auth.keys.clone() };
    if config.registry.is_some() && !sources.is_configured() {
        return Ok(Authenticator::public_with_local_control());
    }
    Ok(Authenticator::open(&sources, init_thread, panic_monitor)?)
}

/// Returns the rules for browser requests. An `insecure` broker serves a network, whose names for it are unknown.
pub(crate) fn cross_site_rules(config: &BrokerConfig) -> CrossSiteRules {
    CrossSiteRules { origins: config.allow_origins.clone(), allows_any_host: config.insecure }
}

/// Gives the authenticator of a replicated broker a new signing key, and lists that in the group. Returns the task that
/// keeps the other nodes' keys up to date, or `None` without replication.
pub(crate) fn join_signers(
    config: &BrokerConfig,
    authenticator: &Authenticator,
) -> Result<Option<impl Future<Output = ()> + use<>>, BrokerError> {
    let Some(replication) = &config.replication else { return Ok(None) };
    authenticator.set_group_secret(&GroupSecret::random_seed());
    let Some(secret) = authenticator.group_secret() else { return Ok(None) };
    let open = |url| SignerList::new(ObjectStoreClient::new(store_config(config)), url, secret.public_key());
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(BrokerError::ThreadSpawn)?;
    runtime.block_on(open(replication.signers_url()).join())?;

    // The first client's connections end with its runtime.
    let signers = open(replication.signers_url());
    let authenticator = authenticator.clone();
    Ok(Some(async move {
        let Some(secret) = authenticator.group_secret() else { return };
        let follow = secret.follow_signers(SignerSource::Bucket, || async {
            let listed = signers.refresh().await;
            listed.inspect_err(|error| tracing::debug!(error = %error.coded(), "cannot list the group's signers")).ok()
        });
        let clean_up = async {
            if let Err(error) = signers.delete_shared_secret().await {
                tracing::warn!(error = %error.coded(), "cannot check for the group's obsolete secret");
            }
        };
        tokio::join!(follow, clean_up);
    }))
}

/// Rejects non-loopback listen addresses unless a policy is configured or `--insecure` is set.
pub(crate) fn check_addresses(
    config: &BrokerConfig,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Result<(), BrokerError> {
    let Some(address) = addresses.into_iter().find(|address| !address.ip().to_canonical().is_loopback()) else {
        return Ok(());
    };
    if !config.auth.is_enabled() && !config.insecure {
        return Err(BrokerError::NotLoopback { address });
    }
    if config.auth.is_enabled() && config.tls.cert.is_none() {
        tracing::warn!(%address, "credentials are sent in plaintext; set --tls-cert or use a TLS proxy");
    }
    Ok(())
}

/// Probes for kernel TLS (kTLS). Returns `None` if TLS or kTLS is disabled, or if the kernel lacks support.
pub(crate) fn probe_kernel_tls(config: &BrokerConfig) -> Option<KernelTls> {
    if config.tls.cert.is_none() || config.tls.kernel == KernelTlsMode::Off {
        return None;
    }
    match KernelTls::probe() {
        Ok(ktls) => {
            tracing::info!(ciphers = %ktls, "using kernel TLS for subscribers");
            Some(ktls)
        }
        Err(error) => {
            tracing::info!(%error, "kernel TLS is unavailable; using user-space TLS");
            None
        }
    }
}

/// Loads the TLS certificates, or returns `None` if TLS is disabled. `for_ktls` enables key export to kernel TLS.
pub(crate) fn load_certificates(
    config: &BrokerConfig,
    for_ktls: bool,
) -> Result<Option<ReloadableTlsConfig>, BrokerError> {
    let (Some(cert), Some(key)) = (&config.tls.cert, &config.tls.key) else { return Ok(None) };
    let files = TlsFiles { cert: cert.clone(), key: key.clone(), client_ca: config.tls.client_ca.clone() };
    Ok(Some(ReloadableTlsConfig::load(&files, for_ktls)?))
}

/// Starts the threads that reload whichever of the policy, key and TLS files `config` names.
pub(crate) fn watch_credentials(
    config: &BrokerConfig,
    authenticator: &Authenticator,
    certificates: Option<&ReloadableTlsConfig>,
    plan: &ThreadCpuAssignment,
    panic_monitor: &PanicMonitor,
) -> Result<CredentialWatcher, BrokerError> {
    let init_thread = |component| {
        let plan = plan.clone();
        let panic_guard = panic_monitor.guard(component);
        move || {
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            panic_guard
        }
    };
    let mut watcher = CredentialWatcher::default();
    if config.auth.is_enabled() {
        let init_thread = init_thread("the policy watcher");
        watcher.watch_policy(authenticator.clone(), init_thread).map_err(BrokerError::ThreadSpawn)?;
    }
    if let Some(certificates) = certificates {
        let init_thread = init_thread("the certificate watcher");
        watcher.watch_certificates(certificates.clone(), init_thread).map_err(BrokerError::ThreadSpawn)?;
    }
    Ok(watcher)
}

/// Chooses the TLS record layer of an upgraded WebSocket connection.
///
/// Subscribers use kernel TLS, because many of them receive the same bytes. Publishers stay in user space: they send
/// one record per frame and may update their keys after a few million records.
///
/// # Errors
/// Fails if the kernel accepted the keys of only one direction, which leaves the socket unusable.
pub(crate) fn tls_mode(
    kernel: Option<&KernelTls>,
    socket: &TcpStream,
    tls_session: Option<EstablishedTlsSession>,
    is_subscriber: bool,
) -> std::io::Result<TlsMode> {
    match (tls_session, kernel.filter(|_| is_subscriber)) {
        (None, _) => Ok(TlsMode::Plaintext),
        (Some(tls_session), Some(kernel)) => kernel.offload(socket, tls_session),
        (Some(tls_session), None) => Ok(RustlsRecordLayer::tls_mode(tls_session)),
    }
}

/// Reloads the policy and the certificates. A file that fails to load leaves its previous version in effect.
/// `authenticator` and `certificates` record their own results.
pub(crate) fn reload(authenticator: &Authenticator, certificates: &Option<ReloadableTlsConfig>) {
    match authenticator.reload() {
        Ok(()) if authenticator.has_policy() => tracing::info!(target: "audit", "policy reloaded"),
        Ok(()) => {}
        Err(error) => {
            tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot reload a policy or key file; its previous version stays in effect")
        }
    }
    let certificates = certificates.as_ref().map(ReloadableTlsConfig::reload);
    match &certificates {
        None => {}
        Some(Ok(())) => tracing::info!(target: "audit", "certificates reloaded"),
        Some(Err(error)) => {
            tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot reload the certificates; the previous ones stay in effect");
        }
    }
}
