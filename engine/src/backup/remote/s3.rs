//! A remote store on S3. The endpoint, region and credentials come from the `AWS_*` variables or
//! the machine's role, so they never appear in the configuration.

use std::time::{Duration, Instant};

use futures_lite::StreamExt as _;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::{Builder, Runtime};

use super::target::{CallLimits, POLL_INTERVAL, RESPONSE_BYTES_MAX, Store, redact};

/// Number of retries per request. The uploader also retries, and reports the failure in the
/// meantime.
const RETRY_COUNT: usize = 4;

pub(super) struct S3Store {
    store: AmazonS3,
    prefix: String,
    limits: CallLimits,
    /// Runs on the calling thread. `None` only during drop.
    executor: Option<Runtime>,
}

impl S3Store {
    pub(super) fn open(bucket: &str, prefix: &str, limits: CallLimits) -> Result<Self, String> {
        // This fails if the application has already installed a provider, which works just as well.
        let _ = gridkv_net::tls::crypto_provider().install_default();
        let retry = RetryConfig { max_retries: RETRY_COUNT, ..RetryConfig::default() };
        // The default of 30 seconds is too short for a WAL segment on a slow link.
        let timeout =
            humantime::format_duration(limits.timeout.saturating_add(Duration::from_secs(1)));
        let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
        let key = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let builder = builder.with_config(key, timeout.to_string());
        check_scheme(&builder)?;
        let store = builder.build().map_err(|it| describe_error(&it))?;
        let executor = Builder::new_current_thread().enable_all().build();
        let executor = Some(executor.map_err(|error| error.to_string())?);
        Ok(Self { store, prefix: prefix.to_owned(), limits, executor })
    }

    fn path(&self, key: &str) -> Path {
        Path::from(format!("{}/{key}", self.prefix))
    }

    /// Runs a request to completion, unless it times out or the node stops.
    fn call<T>(
        &self,
        verb: &str,
        key: &str,
        work: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, String> {
        let started_at = Instant::now();
        let aborted = async {
            loop {
                self.limits.check(started_at)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let request = async { work.await.map_err(|error| describe_error(&error)) };
        let executor = self.executor.as_ref().expect("the store is not dropped");
        let result = executor.block_on(futures_lite::future::or(aborted, request));
        result.map_err(|reason| format!("{verb} {key}: {reason}"))
    }
}

impl Drop for S3Store {
    /// Does not wait for a DNS lookup in progress.
    fn drop(&mut self) {
        self.executor.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Store for S3Store {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), String> {
        self.call("put", key, self.store.put(&self.path(key), bytes.to_vec().into())).map(drop)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, String> {
        let object = self.call("get", key, self.store.get(&self.path(key)))?;
        if object.meta.size > RESPONSE_BYTES_MAX as u64 {
            return Err(format!("get {key}: the object is too large to be a snapshot file"));
        }
        self.call("get", key, object.bytes()).map(Vec::from)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, String> {
        let path = self.path(folder);
        let listed =
            self.store.list(Some(&path)).map(|object| object.map(|it| it.location.to_string()));
        let keys: Vec<String> = self.call("list", folder, listed.try_collect())?;
        let folder_prefix = format!("{path}/");
        let paths = keys.iter().filter_map(|key| key.strip_prefix(&folder_prefix));
        Ok(paths.map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> Result<(), String> {
        self.call("delete", key, self.store.delete(&self.path(key)))
    }
}

/// Rejects an endpoint without TLS unless it is allowed. Otherwise every request would fail with a
/// message that names no setting.
fn check_scheme(builder: &AmazonS3Builder) -> Result<(), String> {
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
    let endpoint = endpoint.or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
    let allowed = builder.get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp));
    if endpoint.is_some_and(|it| it.starts_with("http://")) && allowed.as_deref() == Some("false") {
        return Err(
            "the S3 endpoint has no TLS: use https://, or set AWS_ALLOW_HTTP=true".to_owned()
        );
    }
    Ok(())
}

/// Formats an error with its cause. Of an error response, only the code is included, because the
/// body may echo the request and its token.
fn describe_error(error: &object_store::Error) -> String {
    let text = error.to_string();
    let (head, body) = text.split_once('<').unwrap_or((&text, ""));
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
    let causes = std::iter::successors(std::error::Error::source(error), |it| it.source());
    let cause = causes.last().map(ToString::to_string).filter(|it| !text.contains(it.as_str()));
    let detail = code.map(|(code, _)| code.to_owned()).or(cause).unwrap_or_default();
    redact(&format!("{head} {detail}"), &[])
}
