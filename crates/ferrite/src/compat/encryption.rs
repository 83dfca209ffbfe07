//! The section `[security.encryption]` of TiKV and PD.

use crypto::{KeySource, Method};

use super::Translation;

const SECTION: &str = "security.encryption";

pub fn translate(settings: &mut Translation) {
    // Upstream, a master key alone does not turn encryption on.
    let method = settings
        .take(&format!("{SECTION}.data-encryption-method"))
        .unwrap_or(Method::Plaintext);
    let period = settings.take(&format!("{SECTION}.data-key-rotation-period"));
    let [master_key, previous] = ["master-key", "previous-master-key"].map(|name| source(settings, name, method));
    let config = &mut settings.config().security.encryption;
    if method != Method::Plaintext || master_key.is_set() {
        config.data_encryption_method = method;
        config.data_key_rotation_period = period.unwrap_or(config.data_key_rotation_period);
    }
    (config.master_key, config.previous_master_key) = (master_key, previous);
}

fn source(settings: &mut Translation, name: &str, method: Method) -> KeySource {
    let key = |field: &str| format!("{SECTION}.{name}.{field}");
    match settings.take::<String>(&key("type")).as_deref() {
        Some("file") => KeySource::File {
            path: settings.take(&key("path")).unwrap_or_default(),
        },
        Some("command") => {
            // The usual error would quote the command, which may contain credentials.
            let command = settings.take::<toml::Value>(&key("command")).map(toml::Value::try_into);
            let command = command.transpose().unwrap_or_else(|_| {
                settings.reject(&key("command"), "expected a list of strings: a program and its arguments");
                None
            });
            KeySource::Command {
                command: command.unwrap_or_default(),
            }
        }
        Some(other) if other != "plaintext" && method != Method::Plaintext => {
            let advice = "expected \"file\", or \"command\" with a program that fetches the key from your KMS";
            settings.reject(&key("type"), advice);
            KeySource::Plaintext {}
        }
        _ => KeySource::Plaintext {},
    }
}
