//! The owners of pins. A tenant's pin is stored as `NAME@tenant:OWNER`, so no name that a tenant chooses reaches another's pin.

use super::GC_WORKER;

const SEPARATOR: &str = "@tenant:";

/// Returns the name under which the pin `name` of `tenant` is stored. Names that no pin can have are unchanged.
pub fn stored_name(name: String, tenant: &str) -> String {
    if name.is_empty() || name == GC_WORKER {
        return name;
    }
    format!("{name}{SEPARATOR}{tenant}")
}

/// Returns the name by which `tenant` knows a pin. Only those of its own pins differ from the stored ones.
pub fn given_name<'a>(stored: &'a str, tenant: &str) -> &'a str {
    let given = stored.strip_suffix(tenant).and_then(|rest| rest.strip_suffix(SEPARATOR));
    given.unwrap_or(stored)
}

/// Returns the tenant that owns a pin, if one does.
pub(super) fn tenant_of(stored: &str) -> Option<&str> {
    Some(stored.rsplit_once(SEPARATOR)?.1)
}
