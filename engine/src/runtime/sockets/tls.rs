//! TLS, or empty types in its place if the program was built without it.

#[cfg(feature = "tls")]
pub(crate) use gridkv_net::tls::{Files, Identity, NameKind, Nodes, Secure};

#[cfg(not(feature = "tls"))]
pub(crate) use self::without::{Identity, Nodes, Secure};

#[cfg(not(feature = "tls"))]
mod without {
    use std::net::TcpStream;
    use std::time::Instant;

    #[derive(Debug)]
    pub(crate) enum Identity {}

    #[derive(Debug)]
    pub(crate) enum Secure {}

    #[derive(Clone, Debug)]
    pub(crate) enum Nodes {}

    impl Nodes {
        pub(crate) fn accept(&self) -> Secure {
            match *self {}
        }

        pub(crate) fn dial(&self) -> Secure {
            match *self {}
        }
    }

    impl Identity {
        pub(crate) fn accept(&self, _: Instant) -> Secure {
            match *self {}
        }

        pub(crate) fn serve(&self, _: TcpStream) -> TcpStream {
            match *self {}
        }

        pub(crate) fn ends_at(&self) -> std::time::SystemTime {
            match *self {}
        }
    }

    impl Secure {
        pub(crate) fn is_beginning(&self) -> bool {
            match *self {}
        }

        pub(crate) fn node_key(&self) -> Option<[u8; 32]> {
            match *self {}
        }

        pub(crate) fn has_ended(&self) -> bool {
            match *self {}
        }

        pub(crate) fn has_output(&self) -> bool {
            match *self {}
        }

        pub(crate) fn open(&mut self, _: &[u8], _: &mut Vec<u8>) -> Result<(), String> {
            match *self {}
        }

        pub(crate) fn seal(&mut self, _: &[u8]) -> Vec<u8> {
            match *self {}
        }

        pub(crate) fn take_output(&mut self) -> Vec<u8> {
            match *self {}
        }

        pub(crate) fn close(&mut self) {
            match *self {}
        }
    }
}
