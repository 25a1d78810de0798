//! Validation of the files and the store that options refer to.

use std::sync::Arc;

use gridkv_storage::directory::RESTORED_USERS;

use crate::backup::remote::open_store;
use crate::config::Config;
use crate::error::OpenError;
use crate::runtime::data::DataDir;
use crate::runtime::sockets::tls::load_identity;
use crate::server::users::{AclFiles, Users};

impl Config {
    /// Loads the configured users, and those that were restored into the data directory.
    pub(crate) fn load_users(&self, data: Option<&DataDir>) -> Result<Users, OpenError> {
        let restored = data.map(|it| it.directory().path().join(RESTORED_USERS));
        let files = AclFiles { configured: self.acl_file.clone(), restored };
        let users = Users::new(&self.password, files);
        users.map_err(|problem| OpenError::Option { option: "acl_file", problem })
    }

    /// Reads the ACL file, the certificates and the settings of the snapshot store as an engine does
    /// at startup, without side effects.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the option and the problem.
    pub fn check_files(&self) -> Result<(), OpenError> {
        self.load_users(None)?;
        if self.tls.address.is_some() || self.admin_tls {
            let option = if self.admin_tls { "admin_tls" } else { "tls_listen" };
            load_identity(&self.tls).map_err(|problem| OpenError::Option { option, problem })?;
        }
        if let Some(target) = &self.uploads.target {
            open_store(target, self.uploads.timeout, Arc::default())
                .map_err(|problem| OpenError::Option { option: "snapshot_to", problem })?;
        }
        Ok(())
    }
}
