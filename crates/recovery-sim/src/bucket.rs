//! [`Bucket`]: an object store in memory, which knows who wrote each object and can fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base::{MonoTime, WallTime, runtime};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::process::Process;

const HOLD_INTERVAL: Duration = Duration::from_millis(100);

/// By path.
pub type Objects = BTreeMap<String, Object>;

#[derive(Clone, Debug)]
pub struct Object {
    path: Path,
    pub content: Bytes,
    pub written: WallTime,
    /// The cluster for which its writer worked.
    pub cluster: usize,
}

/// Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct Bucket(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    objects: Objects,
    fails_until: MonoTime,
    /// The requests for data files in this directory wait.
    held: Option<String>,
    /// With the paths of their directories.
    new_manifests: Vec<(String, Object)>,
}

impl Bucket {
    /// Reads or changes the objects directly.
    pub fn with<T>(&self, access: impl FnOnce(&mut Objects) -> T) -> T {
        access(&mut self.0.lock().objects)
    }

    /// Removes and returns the objects below a directory.
    pub fn take(&self, directory: &str) -> Objects {
        let prefix = format!("{directory}/");
        self.with(|objects| objects.extract_if(.., |path, _| path.starts_with(&prefix)).collect())
    }

    /// Stores a copy of an object, if it exists.
    pub fn copy(&self, from: &str, to: &str) {
        let state = &mut *self.0.lock();
        if let Some(object) = state.objects.get(from).cloned() {
            state.insert(Object {
                path: to.into(),
                ..object
            });
        }
    }

    /// Moves the objects below one directory to another.
    pub fn move_all(&self, from: &str, to: &str) {
        for (old, object) in self.take(from) {
            let path = Path::from(old.replacen(from, to, 1));
            self.0.lock().insert(Object { path, ..object });
        }
    }

    /// Returns the directories and manifests of the backups that were finished since the last call, even if they are gone.
    pub fn take_new_manifests(&self) -> Vec<(String, Object)> {
        std::mem::take(&mut self.0.lock().new_manifests)
    }

    pub fn fail_for(&self, span: Duration) {
        self.0.lock().fails_until = runtime::now() + span;
    }

    /// Makes a backup to a directory last until the next call.
    pub fn hold(&self, directory: Option<&str>) {
        self.0.lock().held = directory.map(str::to_owned);
    }

    pub fn is_failing(&self) -> bool {
        runtime::now() < self.0.lock().fails_until
    }

    async fn call<T>(&self, method: &str, path: &Path, effect: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        let caller = Process::current();
        let unavailable = || Error::Generic {
            store: "simulated",
            source: "503 Service Unavailable".into(),
        };
        let may_change = matches!(method, "PUT" | "DELETE");
        if !caller.transmit(may_change, || format!("the request {method} {path}")).await || self.is_failing() {
            return Err(unavailable());
        }
        while is_data_file(path.as_ref()) && self.0.lock().held.iter().any(|held| path.as_ref().starts_with(held)) {
            runtime::sleep(HOLD_INTERVAL).await;
        }
        let outcome = effect(&mut self.0.lock());
        if !caller.transmit(false, || format!("the response of {method} {path}")).await {
            return Err(unavailable());
        }
        outcome
    }
}

impl State {
    fn insert(&mut self, object: Object) {
        let path = object.path.to_string();
        if let Some((directory, backup::summary::MANIFEST)) = path.rsplit_once('/') {
            self.new_manifests.push((directory.to_owned(), object.clone()));
        }
        self.objects.insert(path, object);
    }
}

impl Object {
    fn meta(&self) -> ObjectMeta {
        ObjectMeta {
            location: self.path.clone(),
            last_modified: (UNIX_EPOCH + Duration::from_millis(self.written.0)).into(),
            size: self.content.len() as u64,
            e_tag: None,
            version: None,
        }
    }
}

#[tonic::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.call("PUT", path, |state| {
            if options.mode == PutMode::Create && state.objects.contains_key(path.as_ref()) {
                let (path, source) = (path.to_string(), "412 Precondition Failed".into());
                return Err(Error::AlreadyExists { path, source });
            }
            let object = Object {
                path: path.clone(),
                content: payload.into(),
                written: runtime::wall(),
                cluster: Process::current().cluster(),
            };
            state.insert(object);
            Ok(PutResult {
                e_tag: None,
                version: None,
                extensions: Default::default(),
            })
        })
        .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        assert!(options.range.is_none(), "backups read whole files");
        let found = self
            .call("GET", path, |state| Ok(state.objects.get(path.as_ref()).cloned()))
            .await?;
        let object = found.ok_or_else(|| Error::NotFound {
            path: path.to_string(),
            source: "404 Not Found".into(),
        })?;
        Ok(GetResult {
            meta: object.meta(),
            range: 0..object.content.len() as u64,
            payload: GetResultPayload::Stream(stream::iter([Ok(object.content)]).boxed()),
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let delete = async |bucket: Bucket, path: Path| {
            bucket
                .call("DELETE", &path, |state| Ok(state.objects.remove(path.as_ref())))
                .await?;
            Ok(path)
        };
        paths.and_then(move |path| delete(bucket.clone(), path)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, prefix) = (self.clone(), prefix.cloned().unwrap_or_default());
        let listed = async move {
            let list = |state: &mut State| {
                Ok(Vec::from_iter(
                    below(&state.objects, &prefix).map(|(_, object)| Ok(object.meta())),
                ))
            };
            bucket.call("LIST", &prefix, list).await.map(stream::iter)
        };
        listed.try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = prefix.cloned().unwrap_or_default();
        self.call("LIST", &prefix, |state| {
            let (mut objects, mut directories) = (Vec::new(), BTreeSet::new());
            for (name, object) in below(&state.objects, &prefix) {
                match name.split_once('/') {
                    Some((directory, _)) => _ = directories.insert(directory),
                    None => objects.push(object.meta()),
                }
            }
            Ok(ListResult {
                objects,
                common_prefixes: directories.into_iter().map(|name| prefix.clone().join(name)).collect(),
                extensions: Default::default(),
            })
        })
        .await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("backups write whole files")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("backups copy no files")
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated bucket")
    }
}

pub fn is_data_file(path: &str) -> bool {
    path.ends_with(".data")
}

/// Returns the objects below a directory, with their relative paths.
fn below<'a>(objects: &'a Objects, directory: &Path) -> impl Iterator<Item = (&'a str, &'a Object)> + use<'a> {
    let prefix = format!("{directory}/").trim_start_matches('/').to_owned();
    let later = objects.range(prefix.clone()..);
    later.map_while(move |(path, object)| Some((path.strip_prefix(&prefix)?, object)))
}
