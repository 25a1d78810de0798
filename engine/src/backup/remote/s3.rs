//! A remote store on S3. The endpoint, region and credentials come from the `AWS_*` variables or
//! the machine's role, so they never appear in the configuration.

use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_lite::{FutureExt as _, StreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::{Builder, Runtime};

use super::target::{
    CallLimits, Failure, POLL_INTERVAL, RESPONSE_BYTES_MAX, Store, StoreError, StoreResult, redact,
};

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
        // `RetryingStore` repeats the calls.
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        // The default of 30 seconds is too short for a WAL segment on a slow link.
        let timeout =
            humantime::format_duration(limits.timeout.saturating_add(Duration::from_secs(1)));
        let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
        let key = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let builder = builder.with_config(key, timeout.to_string());
        check_endpoint(&builder)?;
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
    ) -> StoreResult<T> {
        let started_at = Instant::now();
        let aborted = async {
            loop {
                self.limits.check(started_at)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // A panic of the client would end the upload thread, and with it all reports of failures.
        let request = async {
            let result = AssertUnwindSafe(work).catch_unwind().await;
            let panicked = "the S3 client has failed: check the AWS_* variables";
            let result = result.map_err(|_| StoreError::new(Failure::Refused, panicked))?;
            result.map_err(|error| classify(&error))
        };
        let executor = self.executor.as_ref().expect("the store is not dropped");
        let result = executor.block_on(futures_lite::future::or(aborted, request));
        result.map_err(|error| error.during(&format!("{verb} {key}")))
    }
}

impl Drop for S3Store {
    /// Does not wait for a DNS lookup in progress.
    fn drop(&mut self) {
        self.executor.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Store for S3Store {
    fn put(&self, key: &str, bytes: &[u8]) -> StoreResult<()> {
        self.call("put", key, self.store.put(&self.path(key), bytes.to_vec().into())).map(drop)
    }

    fn get(&self, key: &str) -> StoreResult<Vec<u8>> {
        let object = self.call("get", key, self.store.get(&self.path(key)))?;
        if object.meta.size > RESPONSE_BYTES_MAX as u64 {
            let message = format!("get {key}: the object is too large to be a snapshot file");
            return Err(StoreError::new(Failure::Damaged, message));
        }
        self.call("get", key, object.bytes()).map(Vec::from)
    }

    fn list(&self, folder: &str) -> StoreResult<Vec<String>> {
        let path = self.path(folder);
        let listed =
            self.store.list(Some(&path)).map(|object| object.map(|it| it.location.to_string()));
        let keys: Vec<String> = self.call("list", folder, listed.try_collect())?;
        let folder_prefix = format!("{path}/");
        let paths = keys.iter().filter_map(|key| key.strip_prefix(&folder_prefix));
        Ok(paths.map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> StoreResult<()> {
        self.call("delete", key, self.store.delete(&self.path(key)))
    }
}

/// Rejects an endpoint with which every request would fail, and names the setting.
fn check_endpoint(builder: &AmazonS3Builder) -> Result<(), &'static str> {
    let setting = |key| builder.get_config_value(&key).map(|it| it.to_ascii_lowercase());
    let endpoint =
        setting(AmazonS3ConfigKey::S3Endpoint).or_else(|| setting(AmazonS3ConfigKey::Endpoint));
    let Some(endpoint) = endpoint else { return Ok(()) };
    let allows_http = setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp))
        .is_some_and(|it| ["true", "1", "on", "yes", "y"].contains(&it.as_str()));
    match endpoint.split_once("://") {
        Some(("http", _)) if !allows_http => {
            Err("the S3 endpoint has no TLS: use https://, or set AWS_ALLOW_HTTP=true")
        }
        Some(("http" | "https", _)) => Ok(()),
        _ => Err("the S3 endpoint (AWS_ENDPOINT) must start with https:// or http://"),
    }
}

fn classify(error: &object_store::Error) -> StoreError {
    use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
    let message = describe_error(error);
    let failure = match error {
        _ if message.ends_with("NoSuchBucket") => Failure::Refused,
        _ if message.ends_with("SlowDown") || message.contains("429 Too Many") => {
            Failure::Throttled
        }
        // The object has been moved to an archive, from which it cannot be read.
        _ if message.ends_with("InvalidObjectState") => Failure::Damaged,
        NotFound { .. } => Failure::Absent,
        PermissionDenied { .. } | Unauthenticated { .. } => Failure::Refused,
        _ => Failure::Unavailable,
    };
    StoreError::new(failure, message)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn endpoint_needs_a_usable_scheme() {
        let check = |endpoint: &str, allows_http: &str| {
            let key = AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp);
            let builder = AmazonS3Builder::new().with_endpoint(endpoint);
            check_endpoint(&builder.with_config(key, allows_http))
        };
        assert_eq!(check_endpoint(&AmazonS3Builder::new()), Ok(()));
        assert_eq!([check("https://s3", "false"), check("http://s3", "TRUE")], [Ok(()); 2]);
        for (endpoint, allows_http) in [("http://s3", "false"), ("HTTP://s3", "0")] {
            assert!(check(endpoint, allows_http).unwrap_err().contains("AWS_ALLOW_HTTP"));
        }
        assert!(check("ftp://s3", "true").unwrap_err().contains("AWS_ENDPOINT"));
    }

    #[test]
    fn panic_of_a_request_is_an_error() {
        let _ = gridkv_net::tls::crypto_provider().install_default();
        let store = S3Store {
            store: AmazonS3Builder::new().with_bucket_name("bucket").build().unwrap(),
            prefix: String::new(),
            limits: CallLimits { timeout: Duration::MAX, quit: Arc::default() },
            executor: Builder::new_current_thread().enable_all().build().ok(),
        };
        let error = store.call::<()>("put", "file", async { panic!("injected") });
        let error = error.unwrap_err().message;
        assert!(error.starts_with("put file: ") && error.contains("AWS_"), "{error}");
        assert_eq!(store.call("get", "file", async { Ok(7) }), Ok(7));
    }
}
