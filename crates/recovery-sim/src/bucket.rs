//! [`Bucket`]: an object store in memory, which knows who wrote each object, and behaves as the real services do.
//!
//! It has their [`Trouble`]s, an archive tier, and listings whose pages show different moments. Any response can be lost.

use std::collections::BTreeMap;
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

use crate::process::{self, Process};

const HOLD_INTERVAL: Duration = Duration::from_millis(100);
const SHORT_PAGE: usize = 5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trouble {
    #[default]
    Outage,
    /// Some requests fail, and so do some parts of a batch.
    Throttling,
    /// A retention policy denies deletes and overwrites.
    Immutability,
}

impl Trouble {
    pub const ALL: [Trouble; 3] = [Trouble::Outage, Trouble::Throttling, Trouble::Immutability];
}

/// By path.
pub type Objects = BTreeMap<String, Object>;

#[derive(Clone, Debug)]
pub struct Object {
    path: Path,
    pub content: Bytes,
    pub written: WallTime,
    /// The cluster for which its writer worked.
    pub cluster: usize,
    /// Only its metadata can be read.
    pub is_archived: bool,
}

/// Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct Bucket(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    objects: Objects,
    trouble: Trouble,
    fails_until: MonoTime,
    has_short_pages: bool,
    /// The requests for the first data file with this prefix wait. More would take all backup threads of a store.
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

    pub fn fail_for(&self, trouble: Trouble, span: Duration) {
        let state = &mut *self.0.lock();
        (state.trouble, state.fails_until) = (trouble, runtime::now() + span);
    }

    pub fn use_short_pages(&self, are_short: bool) {
        self.0.lock().has_short_pages = are_short;
    }

    /// Lists the objects below `prefix`, or with `is_flat` the first one of each subdirectory. Each page is a request.
    async fn list_pages(&self, prefix: &Path, is_flat: bool) -> Result<Vec<(String, ObjectMeta)>> {
        let mut all = Vec::<(String, ObjectMeta)>::new();
        loop {
            let key = |name: &str| {
                name.split_inclusive('/')
                    .next()
                    .filter(|_| is_flat)
                    .unwrap_or(name)
                    .to_owned()
            };
            let page = |state: &mut State| {
                let size = if state.has_short_pages { SHORT_PAGE } else { usize::MAX };
                let (mut last, mut page) = (all.last().map(|(name, _)| name.clone()), Vec::new());
                for (name, object) in below(&state.objects, prefix).map(|(name, object)| (key(name), object)) {
                    if last.as_ref().is_none_or(|last| *last < name) {
                        if page.len() == size {
                            return Ok((page, true));
                        }
                        last = Some(name.clone());
                        page.push((name, object.meta()));
                    }
                }
                Ok((page, false))
            };
            let (page, has_more) = self.call("LIST", prefix, page).await?;
            all.extend(page);
            if !has_more {
                return Ok(all);
            }
        }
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
        if !caller.transmit(may_change, || format!("the request {method} {path}")).await {
            return Err(unavailable());
        }
        let trouble = self.0.lock().trouble;
        let exists = self.with(|objects| objects.contains_key(path.as_ref()));
        match self.is_failing().then_some(trouble) {
            Some(Trouble::Outage) => return Err(unavailable()),
            Some(Trouble::Throttling) if process::below(4) == 0 => return Err(unavailable()),
            Some(Trouble::Immutability) if may_change && exists => {
                let (path, source) = (path.to_string(), "403 Forbidden: the object is under retention".into());
                return Err(Error::PermissionDenied { path, source });
            }
            _ => {}
        }
        while is_data_file(path.as_ref()) && self.0.lock().holds(path.as_ref()) {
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
    fn holds(&mut self, path: &str) -> bool {
        let held = self.held.as_mut().filter(|held| path.starts_with(held.as_str()));
        held.map(|held| path.clone_into(held)).is_some()
    }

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
                is_archived: false,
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
        if object.is_archived && !options.head {
            let (path, source) = (path.to_string(), "403 Forbidden: <Code>InvalidObjectState</Code>".into());
            return Err(Error::PermissionDenied { path, source });
        }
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
        // A service tries all parts of a batch before it responds.
        let outcomes = paths.and_then(move |path| delete(bucket.clone(), path)).collect::<Vec<_>>();
        stream::once(outcomes).flat_map(stream::iter).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, prefix) = (self.clone(), prefix.cloned().unwrap_or_default());
        let listed = async move { bucket.list_pages(&prefix, false).await.map(stream::iter) };
        listed
            .map_ok(|objects| objects.map(|(_, meta)| Ok(meta)))
            .try_flatten_stream()
            .boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let (prefix, mut objects, mut common_prefixes) = (prefix.cloned().unwrap_or_default(), Vec::new(), Vec::new());
        for (name, meta) in self.list_pages(&prefix, true).await? {
            match name.strip_suffix('/') {
                Some(directory) => common_prefixes.push(prefix.clone().join(directory)),
                None => objects.push(meta),
            }
        }
        Ok(ListResult {
            objects,
            common_prefixes,
            extensions: Default::default(),
        })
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
