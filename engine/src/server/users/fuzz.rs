//! Coverage-guided fuzzing of the ACL file parser; see `tests/fuzz.sh`.

use gridkv_fuzz::Corpus;

use super::Users;

/// An ACL file is either rejected or yields users that survive a save and reload unchanged.
#[test]
fn fuzz_files_of_users_are_refused_or_kept() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("users.acl");
    gridkv_fuzz::run!(Corpus::None, 100, 300, |bytes: &[u8]| {
        std::fs::write(&file, [b"user ", bytes].concat()).unwrap();
        let files = super::AclFiles { configured: Some(file.clone()), restored: None };
        let Ok(users) = Users::new("", files) else { return };
        let snapshot =
            || users.all().iter().map(|it| (it.name.clone(), it.describe())).collect::<Vec<_>>();
        let before = snapshot();
        users.save().unwrap();
        users.reload().unwrap();
        assert_eq!(snapshot(), before);
    });
}
