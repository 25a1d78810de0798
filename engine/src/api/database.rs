//! The numbered databases that Redis clients use after `SELECT`.

use gridkv_cluster::model::token::database::Database as Number;
use gridkv_core::commands::embedded::{EntryId, Output};
use gridkv_core::error::Error;

use crate::api::handle::Handle;
use crate::api::operations::reply::{Convert, Reply, Request};
use crate::api::operations::{AsyncStore, DirectStore, Store};
use crate::api::transaction::{self, Transaction};

/// The keys of one numbered database. See [`Handle::database`]. It has the operations of a [`Handle`].
#[derive(Clone, Debug)]
pub struct Database {
    handle: Handle,
    prefix: &'static [u8],
}

impl Handle {
    /// Returns the database that Redis clients use after `SELECT number`. Its keys share one slot, so a
    /// transaction can use all of them, also in a cluster.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] unless `number` is 1 to 15. Database 0 is the handle itself.
    pub fn database(&self, number: u8) -> Result<Database, Error> {
        let number = Number::new(number).filter(|it| *it != Number::ZERO);
        let number = number.ok_or(Error::InvalidArgument("a database number must be 1 to 15"))?;
        Ok(Database { handle: self.clone(), prefix: number.prefix() })
    }
}

impl Database {
    /// Returns the prefix that its keys have in the scans and the change stream of a [`Handle`].
    #[must_use]
    pub const fn prefix(&self) -> &'static [u8] {
        self.prefix
    }

    /// Like [`Handle::transaction`], on the keys of this database.
    #[doc = cancel_safety!(write)]
    pub async fn transaction<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        work: impl Fn(Transaction) -> F,
    ) -> Result<T, E> {
        transaction::run(&self.handle, self.prefix, work).await
    }
}

impl Store for Database {
    type Reply<'a, T> = Reply<'a, T>;
    type JobId = EntryId;

    fn request<T>(&self, request: Request, convert: Convert<T>) -> Reply<'_, T> {
        self.handle.request(request.in_database(self.prefix), convert)
    }
}

impl AsyncStore for Database {
    fn output_of(&self, request: Request) -> Reply<'_, Output> {
        self.request(request, Ok)
    }
}

impl DirectStore for Database {
    fn scope(&self) -> (&Handle, &'static [u8]) {
        (&self.handle, self.prefix)
    }
}
