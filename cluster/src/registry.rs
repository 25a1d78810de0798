//! A registry of pluggable components by name. Storage backends and transports both use it.

use std::collections::BTreeMap;

/// A kind of component that is selected by name.
pub trait Component: Sized {
    /// The name of this kind in error messages, such as `transport`.
    const KIND: &str;

    /// Registers the built-in components whose cargo features are enabled.
    fn register_built_in(registry: &mut Registry<Self>);
}

/// No component has the requested name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown {kind} `{name}`: expected one of {known}")]
pub struct UnknownName {
    /// The [kind](Component::KIND) of component.
    pub kind: &'static str,
    /// The requested name.
    pub name: String,
    /// The registered names, separated by commas.
    pub known: String,
}

/// Maps names to components. The built-in ones are registered initially, and other crates can add
/// more.
#[derive(Clone, Debug)]
pub struct Registry<T>(BTreeMap<String, T>);

impl<T: Component> Default for Registry<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Component> Registry<T> {
    /// Creates a registry with the built-in components.
    #[must_use]
    pub fn new() -> Self {
        let mut registry = Self(BTreeMap::new());
        T::register_built_in(&mut registry);
        registry
    }

    /// Adds a component, or replaces the one with this name.
    pub fn register(&mut self, name: &str, component: T) {
        self.0.insert(name.to_owned(), component);
    }

    /// Returns the component called `name`.
    ///
    /// # Errors
    ///
    /// [`UnknownName`], which lists the registered names.
    pub fn get(&self, name: &str) -> Result<&T, UnknownName> {
        self.0.get(name).ok_or_else(|| {
            let known = self.0.keys().cloned().collect::<Vec<_>>().join(", ");
            UnknownName { kind: T::KIND, name: name.to_owned(), known }
        })
    }
}
