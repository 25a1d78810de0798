//! Validation of the files that options refer to.

use crate::config::Config;
use crate::error::OpenError;
use crate::runtime::sockets::tls::load_identity;
use crate::server::users::Users;

impl Config {
    pub(crate) fn load_users(&self) -> Result<Users, OpenError> {
        let users = Users::new(&self.password, self.acl_file.as_deref());
        users.map_err(|problem| OpenError::Option { option: "acl_file", problem })
    }

    /// Reads the ACL file and the certificates as an engine does at startup, without side effects.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the option and the problem with its file.
    pub fn check_files(&self) -> Result<(), OpenError> {
        self.load_users()?;
        if self.tls.address.is_some() || self.admin_tls {
            let option = if self.admin_tls { "admin_tls" } else { "tls_listen" };
            load_identity(&self.tls).map_err(|problem| OpenError::Option { option, problem })?;
        }
        Ok(())
    }
}
