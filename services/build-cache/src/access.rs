//! Authentication and permissions. A caller is anonymous, or a user with a password, a token or a certificate.

pub mod htpasswd;
pub mod password;

use std::sync::{Arc, Once};

use ::http::uri::Authority;
use ::http::{HeaderMap, HeaderName, header};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use blob_store::Key;

use self::htpasswd::Htpasswd;
use self::password::PasswordHash;
use crate::config::{Config, Role, User};
use crate::error::Error;
use crate::name::percent_decode;

/// A reverse proxy adds one of these headers.
static FORWARDING: [HeaderName; 3] = [
    header::FORWARDED,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
];

/// The identity and permissions of the sender of a request.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Identity>);

#[derive(Debug)]
struct Identity {
    name: String,
    role: Role,
    instances: Vec<String>,
}

impl Caller {
    fn new(name: &str, role: Role, instances: &[String]) -> Caller {
        Caller(Arc::new(Identity {
            name: name.to_owned(),
            role,
            instances: instances.to_vec(),
        }))
    }

    /// Returns the name for the access log, which is empty for anonymous callers.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn is_anonymous(&self) -> bool {
        self.0.name.is_empty()
    }

    pub fn check_read(&self) -> Result<(), Error> {
        self.check(Role::Read, "read")
    }

    pub fn check_admin(&self) -> Result<(), Error> {
        self.check(Role::Admin, "purge")
    }

    pub fn check_write(&self, instance: &str) -> Result<(), Error> {
        self.check(Role::Write, "write")?;
        let allowed = &self.0.instances;
        if allowed.is_empty() || allowed.iter().any(|pattern| matches(pattern, instance)) {
            Ok(())
        } else {
            Err(Error::Forbidden("write"))
        }
    }

    /// Returns true if uploads to `instance` are allowed.
    pub fn may_write(&self, instance: &str) -> bool {
        self.check_write(instance).is_ok()
    }

    fn check(&self, role: Role, action: &'static str) -> Result<(), Error> {
        if self.0.role >= role {
            Ok(())
        } else if self.is_anonymous() {
            // An anonymous caller may succeed by sending credentials.
            Err(Error::Unauthenticated)
        } else {
            Err(Error::Forbidden(action))
        }
    }
}

/// `ci/main` matches only that instance; `ci/*` matches all that start with `ci/`.
fn matches(pattern: &str, instance: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => instance.starts_with(start),
        None => pattern == instance,
    }
}

/// The configured users and roles.
pub struct Access {
    anonymous: Caller,
    /// Anonymous callers may write only because the listener is on loopback, so none may come through a proxy.
    is_local_only: bool,
    proxy_logged: Once,
    certified: Caller,
    users: Vec<Entry>,
    htpasswd: Option<Htpasswd>,
    htpasswd_role: Role,
}

/// A user. Credentials are stored and compared as digests, so the timing does not reveal how much of one was correct.
struct Entry {
    name: String,
    basic: Option<Key>,
    hash: Option<Arc<PasswordHash>>,
    token: Option<Key>,
    certificate: Option<Key>,
    caller: Caller,
}

impl Access {
    /// Fails if the htpasswd file or a password hash is invalid.
    pub fn new(config: &Config) -> Result<Access, String> {
        Ok(Access {
            anonymous: Caller::new("", config.access.anonymous, &[]),
            is_local_only: config.access.anonymous >= Role::Write && !config.server.allow_insecure,
            proxy_logged: Once::new(),
            certified: Caller::new("certified", config.tls.client_role, &[]),
            users: config.access.users.iter().map(Entry::new).collect::<Result<_, _>>()?,
            htpasswd: config.access.htpasswd().map(Htpasswd::open).transpose()?,
            htpasswd_role: config.access.htpasswd_role,
        })
    }

    /// Authenticates a request. `certificate` is the SHA-256 of the connection's client certificate.
    ///
    /// Unknown credentials are an error, unless no users are configured: some tools always send a token.
    pub async fn identify(
        &self,
        headers: &HeaderMap,
        authority: Option<&Authority>,
        certificate: Option<Key>,
    ) -> Result<Caller, Error> {
        if !self.users.is_empty() || self.htpasswd.is_some() {
            if let Some(value) = headers.get(header::AUTHORIZATION) {
                return self.by_header(value.to_str().map_err(|_| Error::Unauthenticated)?).await;
            }
            // This is how Bazel sends the user info of a `grpc://` address.
            if let Some((user, _host)) = authority.and_then(|authority| authority.as_str().rsplit_once('@')) {
                return self.by_password(percent_decode(user)).await;
            }
        }
        let Some(certificate) = certificate else {
            return self.anonymous(headers);
        };
        let user = self.users.iter().find(|user| user.certificate == Some(certificate));
        Ok(user.map_or(&self.certified, |user| &user.caller).clone())
    }

    fn anonymous(&self, headers: &HeaderMap) -> Result<Caller, Error> {
        if self.is_local_only && FORWARDING.iter().any(|name| headers.contains_key(name)) {
            self.proxy_logged.call_once(|| {
                tracing::error!(
                    "rejecting anonymous requests that come through a proxy, because access.anonymous allows writes: \
                     set it to \"read\" or \"none\" and add users, or pass --allow-insecure"
                );
            });
            return Err(Error::Unauthenticated);
        }
        Ok(self.anonymous.clone())
    }

    async fn by_header(&self, value: &str) -> Result<Caller, Error> {
        let (scheme, rest) = value.split_once(' ').ok_or(Error::Unauthenticated)?;
        let rest = rest.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            let token = Key::sha256(rest.as_bytes());
            self.find(|user| user.token == Some(token))
        } else if scheme.eq_ignore_ascii_case("basic") {
            // Bazel uses the URL-safe alphabet.
            self.by_password(STANDARD.decode(rest).or_else(|_| URL_SAFE.decode(rest)).ok())
                .await
        } else {
            Err(Error::Unauthenticated)
        }
    }

    /// `credentials` is `NAME:PASSWORD`.
    async fn by_password(&self, credentials: Option<Vec<u8>>) -> Result<Caller, Error> {
        let credentials = credentials.ok_or(Error::Unauthenticated)?;
        let basic = Key::sha256(&credentials);
        match self.find(|user| user.basic == Some(basic)) {
            Ok(caller) => Ok(caller),
            Err(error) => Box::pin(self.by_hash(&credentials)).await.ok_or(error),
        }
    }

    async fn by_hash(&self, credentials: &[u8]) -> Option<Caller> {
        let colon = credentials.iter().position(|byte| *byte == b':')?;
        let (name, password) = (str::from_utf8(&credentials[..colon]).ok()?, &credentials[colon + 1..]);
        // Several entries may have one name, for example while a password is rotated.
        let entries: Vec<&Entry> = self.users.iter().filter(|user| user.name == name).collect();
        for entry in &entries {
            if let Some(hash) = &entry.hash
                && hash.clone().verify(password).await
            {
                return Some(entry.caller.clone());
            }
        }
        let hash = self.htpasswd.as_ref()?.find(name)?;
        hash.verify(password).await.then(|| match entries.first() {
            Some(entry) => entry.caller.clone(),
            None => Caller::new(name, self.htpasswd_role, &[]),
        })
    }

    fn find(&self, predicate: impl Fn(&Entry) -> bool) -> Result<Caller, Error> {
        let found = self.users.iter().find(|user| predicate(user));
        found.map(|user| user.caller.clone()).ok_or(Error::Unauthenticated)
    }
}

impl Entry {
    fn new(user: &User) -> Result<Entry, &'static str> {
        let digest = |text: &str| (!text.is_empty()).then(|| Key::sha256(text.as_bytes()));
        let hash = (!user.password_hash.is_empty()).then(|| user.password_hash.parse());
        Ok(Entry {
            name: user.name.clone(),
            hash: hash.transpose()?.map(Arc::new),
            basic: digest(&user.password).map(|_| Key::sha256(format!("{}:{}", user.name, user.password).as_bytes())),
            token: digest(&user.token).or_else(|| Key::from_hex(&user.token_sha256)),
            certificate: Key::from_hex(&user.certificate),
            caller: Caller::new(
                if user.name.is_empty() { "user" } else { &user.name },
                user.role,
                &user.instances,
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    fn access() -> Access {
        let text = "[access]\nanonymous = \"read\"\n\
                    [[access.users]]\nname = \"ci\"\npassword = \"a:b\"\nrole = \"write\"\ninstances = [\"ci/*\", \"main\"]\n\
                    [[access.users]]\nname = \"boss\"\npassword = \"?/>~@\"\ntoken = \"t\"\nrole = \"admin\"\n";
        Access::new(&toml::from_str(text).expect("reads")).expect("is valid")
    }

    fn call(authorization: Option<&str>) -> Result<Caller, Error> {
        let mut headers = HeaderMap::new();
        if let Some(value) = authorization {
            headers.insert(header::AUTHORIZATION, value.parse().expect("a value"));
        }
        block_on(access().identify(&headers, None, None))
    }

    #[test]
    fn permissions_depend_on_role_and_instance() {
        let anonymous = call(None).expect("anybody");
        assert!(anonymous.check_read().is_ok());
        assert!(matches!(anonymous.check_write("main"), Err(Error::Unauthenticated)));
        let ci = call(Some("Basic Y2k6YTpi")).expect("known");
        assert!(ci.may_write("main") && ci.may_write("ci/x"));
        assert!(matches!(ci.check_write("release"), Err(Error::Forbidden(_))));
        assert!(ci.check_admin().is_err());
        let boss = call(Some("bearer t")).expect("known");
        assert!(boss.may_write("release") && boss.check_admin().is_ok());
    }

    #[test]
    fn accepts_bazel_credential_formats() {
        // `boss:?/>~@` in the standard and the URL-safe alphabet (RFC 4648, sections 4 and 5).
        for value in ["Basic Ym9zczo/Lz5+QA==", "Basic Ym9zczo_Lz5-QA=="] {
            assert_eq!(call(Some(value)).expect("known").name(), "boss", "{value}");
        }
        let by_authority = |authority: &'static str| {
            let caller = block_on(access().identify(&HeaderMap::new(), Some(&Authority::from_static(authority)), None));
            caller.map(|caller| caller.name().to_owned())
        };
        assert_eq!(by_authority("boss:%3F%2F%3e~%40@cache:8980").expect("known"), "boss");
        assert_eq!(by_authority("ci:a:b@cache").expect("known"), "ci");
        assert_eq!(by_authority("cache:8980").expect("anybody"), "");
        for wrong in ["ci:c@cache", "ci@cache"] {
            assert!(matches!(by_authority(wrong), Err(Error::Unauthenticated)), "{wrong}");
        }
    }

    #[test]
    fn wrong_credentials_are_not_anonymous() {
        for value in ["Basic Y2k6YTpj", "Basic ???", "Bearer x", "Digest t", "t", "Bearer"] {
            assert!(matches!(call(Some(value)), Err(Error::Unauthenticated)), "{value}");
        }
    }
}
