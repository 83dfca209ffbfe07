//! Runs a test under virtual time, so that the machine's speed changes no count and no duration.
//!
//! `#[tokio::test(crate = "crate::virtual_time")]` takes its runtime from [`runtime::Builder`]. The clock stands still while any task
//! can run, and then jumps to the next timer. Calls reach the servers of [`listen`] without sockets, so none is in flight then.
//! Such a test must sleep with [`base::runtime`], and not with tokio.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::runtime::{Simulator, VirtualClock};
use base::{MonoTime, WallTime};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
// `tokio::test` expects this here too.
pub(crate) use tokio::pin;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{Service as _, StdError};
use tonic::service::Routes;

const START: MonoTime = MonoTime(1_000_000_000);
/// A test that is still waiting after this time hangs.
const DURATION_MAX: Duration = Duration::from_secs(3600);

struct World {
    clock: VirtualClock,
    random: Mutex<StdRng>,
    parts: [Box<dyn Any + Send + Sync>; 2],
}

/// The servers by address.
#[derive(Default)]
struct Network(Mutex<BTreeMap<String, Routes>>);

/// The path at which `tokio::test` expects the builder.
pub mod runtime {
    pub struct Builder;
}

impl runtime::Builder {
    pub fn new_current_thread() -> tokio::runtime::Builder {
        let (clock, network) = (VirtualClock::new(START), Arc::new(Network::default()));
        let entered = base::runtime::enter(Arc::new(World {
            clock: clock.clone(),
            random: Mutex::new(StdRng::seed_from_u64(1)),
            parts: [Box::new(network.clone() as Arc<dyn tls::Network>), Box::new(network)],
        }));
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.on_thread_park(move || {
            let _until_the_runtime_ends = &entered;
            let next = clock.next_timer().filter(|next| next.since(START) < DURATION_MAX);
            clock.set(next.expect("the test waits for something that happens"));
        });
        builder
    }
}

/// Serves `address` for the rest of the test.
pub fn listen(address: &str, routes: Routes) {
    let network: Arc<Network> = base::runtime::simulated().expect("the test has virtual time");
    network.0.lock().insert(address.to_owned(), routes.prepare());
}

impl Simulator for World {
    fn now(&self) -> MonoTime {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        WallTime(self.now().0 / 1_000_000)
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(span)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn reach(&self, _: &'static str) {}

    fn parts(&self) -> &[Box<dyn Any + Send + Sync>] {
        &self.parts
    }

    fn random(&self) -> u64 {
        self.random.lock().next_u64()
    }
}

impl tls::Network for Network {
    fn call(&self, address: &str, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, StdError>> {
        let routes = self.0.lock().get(address).cloned();
        let exchange = async move {
            let refused = || tonic::ConnectError(io::Error::from(io::ErrorKind::ConnectionRefused).into());
            let mut routes = routes.ok_or_else(refused)?;
            // As on a socket, other tasks run before the response arrives.
            tokio::task::yield_now().await;
            Ok(routes.call(request).await?)
        };
        exchange.boxed()
    }
}
