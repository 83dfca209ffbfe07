//! Checks that the node's own certificate fits its addresses and its lists of allowed names.

use tls::NodeCertificate;

use super::{Config, Errors, strip_scheme};

impl Config {
    /// Returns the errors of [`Config::validate`] that concern TLS.
    pub(crate) fn certificate_errors(&self) -> Vec<String> {
        let mut errors = Errors::default();
        self.validate_security(&mut errors);
        errors.0
    }

    pub(super) fn validate_certificate(&self, certificate: &NodeCertificate, errors: &mut Errors) {
        let security = &self.security;
        let mut expect = |expected: String| errors.add("security.cert-path", format_args!("{:?}", security.cert_path), expected);
        if let Some(reason) = certificate.rejection() {
            expect(format!("a certificate that security.ca-path accepts, but {reason}"));
        }
        for host in self.advertised_hosts().into_iter().filter(|host| !certificate.covers(host)) {
            let hosts = certificate.hosts();
            expect(format!(
                "a certificate for the advertised host {host}, but it names only {hosts:?}"
            ));
        }

        let own = certificate.common_names();
        let lists_own = |names: &[String]| own.iter().any(|name| names.contains(name));
        for (key, names) in [
            ("security.cert-allowed-cn", &security.cert_allowed_cn),
            ("security.peer-allowed-cn", &security.peer_allowed_cn),
        ] {
            if !names.is_empty() && !lists_own(names) {
                let file = security.cert_path.display();
                let expected = format_args!("the common name of this node's certificate in {file}, {own:?}, to be listed");
                errors.add(key, format_args!("{names:?}"), expected);
            }
        }
        let privileged = [&own, &security.peer_allowed_cn, &security.admin_allowed_cn];
        for name in &security.metrics_allowed_cn {
            if privileged.iter().any(|names| names.contains(name)) {
                errors.add(
                    "security.metrics-allowed-cn",
                    format_args!("{:?}", security.metrics_allowed_cn),
                    format_args!("no name of a node or an admin, because {name:?} could then only read metrics"),
                );
            }
        }
    }

    /// Returns the hosts under which clients and other nodes reach the store and PD. Invalid addresses are reported elsewhere.
    fn advertised_hosts(&self) -> Vec<&str> {
        let Config { server, pd, .. } = self;
        let listeners = [
            (server.role.has_store(), &server.advertise_addr, &server.addr),
            (server.role.has_pd(), &pd.advertise_addr, &pd.addr),
            (server.role.has_pd(), &pd.advertise_peer_addr, &pd.peer_addr),
        ];
        let addresses = listeners.into_iter().filter(|(runs, ..)| *runs);
        let addresses = addresses.map(|(_, advertised, bound)| if advertised.is_empty() { bound } else { advertised });
        let hosts = addresses.filter_map(|address| Some(strip_scheme(address).rsplit_once(':')?.0.trim_matches(['[', ']'])));
        let mut hosts: Vec<&str> = hosts.filter(|host| !["", "0.0.0.0", "::"].contains(host)).collect();
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }
}
