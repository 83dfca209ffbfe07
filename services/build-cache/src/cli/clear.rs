//! The `clear` command, which empties a running cache through `DELETE /admin/cache`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use reqwest::{Certificate, Client, Identity, StatusCode};
use serde::Deserialize;
use url::Url;

pub(super) const HELP: &str = "\
The caller needs the admin role. Set FERRITE_BUILD_CACHE_TOKEN, or pass --user and set FERRITE_BUILD_CACHE_PASSWORD.

The server keeps running. It fetches entries from a shared tier again when they are requested, so clearing does not remove a bad
entry that has reached the tier: purge its key or instance instead. Uploads that are still queued for a tier never reach it.

Example:
  FERRITE_BUILD_CACHE_TOKEN=... ferrite-build-cache clear --url https://cache.example:8980 --yes";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Deleting millions of files takes minutes.
const TIMEOUT: Duration = Duration::from_hours(1);

#[derive(Args)]
pub(super) struct ClearArgs {
    /// Address of the cache, without a path.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: String,
    /// Authenticate as this user, with the password in FERRITE_BUILD_CACHE_PASSWORD.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// PEM file with the CAs that may have signed the server's certificate [default: those of the system].
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// PEM file with a client certificate.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// PEM file with the private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
}

/// The server's response.
#[derive(Deserialize)]
struct Cleared {
    purged: u64,
    tiers: Vec<Tier>,
}

#[derive(Deserialize)]
struct Tier {
    place: String,
    unsent: u64,
}

impl ClearArgs {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let url = Url::parse(&self.url)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.context("--url must be http://HOST:PORT or https://HOST:PORT")?;
        // Unlike the URL, the origin has no password.
        let origin = url.origin().ascii_serialization();
        ensure!(
            url.path() == "/",
            "--url has the path {}, but clear empties the whole cache; to purge one instance, use DELETE /admin/instance/NAME",
            url.path()
        );
        ensure!(
            self.yes,
            "this permanently deletes every entry on the disk of {origin}, including uploads that are queued for a shared tier, \
             and leaves shared tiers unchanged: pass --yes to confirm"
        );
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let cleared = runtime.context("start the runtime")?.block_on(self.request(url));
        let cleared = cleared.with_context(|| format!("clear {origin}"))?;
        let mut text = format!("deleted {} blobs from {origin}\n", cleared.purged);
        for Tier { place, unsent } in cleared.tiers {
            writeln!(text, "the shared tier {place} is unchanged, and its entries are still served")?;
            if unsent > 0 {
                writeln!(text, "up to {unsent} queued uploads were deleted before they reached it")?;
            }
        }
        chassis::cli::print(&text)
    }

    async fn request(&self, mut url: Url) -> anyhow::Result<Cleared> {
        url.set_path("/admin/cache");
        let mut request = self.client(url.scheme() == "https")?.delete(url);
        if let Some(user) = &self.user {
            let password = std::env::var("FERRITE_BUILD_CACHE_PASSWORD").ok();
            request = request.basic_auth(user, Some(password.context("--user requires FERRITE_BUILD_CACHE_PASSWORD")?));
        } else if let Ok(token) = std::env::var("FERRITE_BUILD_CACHE_TOKEN") {
            request = request.bearer_auth(token);
        }
        let response = request.send().await.map_err(reqwest::Error::without_url)?;
        let status = response.status();
        let body = response.text().await.map_err(reqwest::Error::without_url)?;
        let message = body.lines().next().unwrap_or_default();
        match status {
            StatusCode::OK => serde_json::from_str(&body).context("the response is not that of a build cache; check --url"),
            StatusCode::UNAUTHORIZED => bail!(
                "{message}: set FERRITE_BUILD_CACHE_TOKEN or pass --user, for an entry of access.users that has the admin role"
            ),
            StatusCode::NOT_FOUND => {
                bail!("the server has no such operation: check --url")
            }
            _ => bail!("{status}: {message}"),
        }
    }

    fn client(&self, is_tls: bool) -> anyhow::Result<Client> {
        tls::install_provider();
        // The request must reach only the server that the user named.
        let builder = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
        let mut builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(TIMEOUT);
        if !is_tls {
            ensure!(
                self.ca.is_none() && self.cert.is_none(),
                "--ca and --cert require an https:// URL"
            );
            // Do not load the system's CAs, which a minimal container lacks.
            builder = builder.tls_certs_only([]);
        }
        if let Some(ca) = &self.ca {
            builder = builder.tls_certs_only(Certificate::from_pem_bundle(&read(ca)?).context("parse --ca")?);
        }
        if let Some((cert, key)) = self.cert.as_ref().zip(self.key.as_ref()) {
            let pem = [read(cert)?, read(key)?].join(&b'\n');
            builder = builder.identity(Identity::from_pem(&pem).context("parse --cert and --key")?);
        }
        builder.build().context("create the HTTP client")
    }
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}
