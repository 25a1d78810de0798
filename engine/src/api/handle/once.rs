//! Calls that take effect once, however often they are repeated.

use gridkv_core::error::Error;
use gridkv_core::job::{Access, Copies};
use gridkv_core::shard::{Current, RequestId, SetOptions, SetOutcome, Shard, Update};

use super::{Handle, KeyWork};
use crate::api::closure;

/// A call with an id: see [`Handle::once`].
#[derive(Clone, Debug)]
pub struct Once {
    handle: Handle,
    id: Vec<u8>,
    sequence: u64,
}

impl Handle {
    /// Calls that can be repeated after an [unknown outcome](crate::Outcome::Unknown). The first one with this `id` that
    /// changes a key leaves its answer with the value. A repeat within two minutes, through any node and after any
    /// crash, returns that answer and does nothing. The [guide](crate::guide::consistency#exactly-once) has the limits.
    ///
    /// Without an executor, pass its calls to [`Blocking::wait`](crate::Blocking::wait).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let payment = store.once("payment:17");
    /// assert_eq!(payment.increment("balance", 30).await?, 30);
    /// assert_eq!(store.increment("balance", 1).await?, 31);
    /// assert_eq!(payment.increment("balance", 30).await?, 30, "the first answer");
    /// assert_eq!(store.get("balance").await?.as_deref(), Some(&b"31"[..]));
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn once(&self, id: impl Into<Vec<u8>>) -> Once {
        Once { handle: self.clone(), id: id.into(), sequence: 0 }
    }
}

impl Once {
    /// The call with this number, among those of one caller that makes one at a time under one id. A higher number
    /// replaces the answer of a lower one, so a busy key keeps one answer for each caller.
    #[must_use]
    pub fn sequence(&self, number: u64) -> Self {
        Self { sequence: number, ..self.clone() }
    }

    /// Adds `delta` to the integer under `key`. A repeat returns the sum of the first call, not the present value.
    ///
    /// # Errors
    ///
    /// [`Error::Once`], [`Error::NotUpgraded`], and as [`Handle::increment`].
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let id = self.request(&[b"increment", &delta.to_le_bytes()]);
        let add = move |shard: &mut Shard, key: &[u8]| {
            Ok(shard.increment(key, delta)?.to_le_bytes().into())
        };
        self.run(key.as_ref(), id, 0, add).await.and_then(sized).map(i64::from_le_bytes)
    }

    /// Adds `delta` to the integer in a field of a hash. An id counts for the whole key: each field needs another.
    ///
    /// # Errors
    ///
    /// As [`Once::increment`].
    pub async fn increment_field(
        &self,
        key: impl AsRef<[u8]>,
        field: impl Into<Vec<u8>>,
        delta: i64,
    ) -> Result<i64, Error> {
        let field = field.into();
        let (id, bytes) =
            (self.request(&[b"increment_field", &field, &delta.to_le_bytes()]), field.len());
        let add = move |shard: &mut Shard, key: &[u8]| {
            Ok(shard.hash(key).increment(&field, delta)?.to_le_bytes().into())
        };
        self.run(key.as_ref(), id, bytes, add).await.and_then(sized).map(i64::from_le_bytes)
    }

    /// Appends to the value of `key`. A repeat returns the length after the first call, in bytes.
    ///
    /// # Errors
    ///
    /// As [`Once::increment`].
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        let suffix = suffix.into();
        let (id, bytes) = (self.request(&[b"append", &suffix]), suffix.len());
        let append = move |shard: &mut Shard, key: &[u8]| {
            Ok((shard.append(key, &suffix)? as u64).to_le_bytes().into())
        };
        let len = self.run(key.as_ref(), id, bytes, append).await.and_then(sized)?;
        Ok(u64::from_le_bytes(len) as usize)
    }

    /// As [`Handle::set_with`], as durable as the node's writes are. Returns whether the condition held: so a caller
    /// whose reply was lost learns that it has the lock.
    ///
    /// # Errors
    ///
    /// As [`Once::increment`].
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<bool, Error> {
        let value = value.into();
        let terms = format!("{:?}", (&options.condition, options.expiry));
        let (id, bytes) = (self.request(&[b"set_with", &value, terms.as_bytes()]), value.len());
        let set = move |shard: &mut Shard, key: &[u8]| {
            Ok(vec![u8::from(
                shard.set_with(key, &value, &options)? != SetOutcome::ConditionFailed,
            )])
        };
        Ok(self.run(key.as_ref(), id, bytes, set).await? == [1])
    }

    /// As [`Handle::update_with`], with an answer of at most 4 KiB. Closures cannot be compared: any update under this id
    /// counts as a repeat.
    ///
    /// # Errors
    ///
    /// As [`Once::increment`].
    pub async fn update_with(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Current<'_>) -> (Update, Vec<u8>) + Send + 'static,
    ) -> Result<Vec<u8>, Error> {
        let update = move |shard: &mut Shard, key: &[u8]| closure::update(shard, key, &mut change);
        self.run(key.as_ref(), self.request(&[b"update_with"]), 0, update).await
    }

    fn request(&self, words: &[&[u8]]) -> RequestId {
        RequestId::new(&self.id, self.sequence, words)
    }

    async fn run(
        &self,
        key: &[u8],
        id: RequestId,
        bytes: usize,
        mut work: impl FnMut(&mut Shard, &[u8]) -> Result<Vec<u8>, Error> + Send + 'static,
    ) -> Result<Vec<u8>, Error> {
        let once = move |shard: &mut Shard, key: &[u8]| {
            shard.once(shard.key(key), id, |shard| work(shard, key))
        };
        let header = KeyWork { access: Access::Write, key: key.to_vec(), bytes };
        self.handle.with_owner(header, once, Copies::default()).await
    }
}

/// The bytes of an answer that is a number.
fn sized(answer: Vec<u8>) -> Result<[u8; 8], Error> {
    answer.try_into().map_err(|_| Error::Once(gridkv_core::error::OnceRefusal::OtherRequest))
}
