//! An HTTP client for servers that may be killed.

use std::time::Duration;

/// Returns the status and the body, or `None` if the connection breaks.
pub fn call(addr: &str, method: &str, path: &str, body: &[u8]) -> Option<(u16, String)> {
    let request = test_cluster::Request::new(method, addr, path);
    let response = request.timeout(Duration::from_secs(120)).send(body).ok()?;
    Some((response.status, response.text()))
}
