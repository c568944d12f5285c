//! The [`section!`] macro, which generates a settings struct, its defaults, setters and key table
//! from one declaration.

use std::collections::BTreeMap;

/// The source of a value, in increasing order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SettingOrigin {
    File,
    Environment,
    Code,
}

/// Records which keys were set and by which source. Always compares equal, so that sections compare
/// by value.
#[derive(Clone, Default, Debug)]
pub(crate) struct Origins(BTreeMap<&'static str, SettingOrigin>);

impl Origins {
    pub(crate) fn of(&self, key: &str) -> Option<SettingOrigin> {
        self.0.get(key).copied()
    }

    pub(crate) fn clear(&mut self, key: &str) {
        self.0.remove(key);
    }

    pub(crate) fn set(&mut self, key: &'static str, origin: SettingOrigin) {
        self.0.insert(key, origin);
    }
}

impl PartialEq for Origins {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SectionKind {
    Root,
    Topics,
    Consumers,
    Producers,
}

impl SectionKind {
    /// Returns the section's path, with a placeholder for the topic name or index.
    pub(crate) fn pattern(self) -> &'static str {
        match self {
            Self::Root => "Streams",
            Self::Topics => "Streams:Topics:<topic>",
            Self::Consumers => "Streams:Consumers[n]",
            Self::Producers => "Streams:Producers[n]",
        }
    }
}

/// Metadata and accessors for one setting. Values are strings, to support environment variables and
/// quoted JSON numbers.
pub(crate) struct SettingKey<S> {
    /// The name within its section. Colons separate nested names.
    pub(crate) name: &'static str,
    pub(crate) alias: Option<&'static str>,
    /// The field of `S` that holds it.
    #[cfg(test)]
    pub(crate) field: &'static str,
    pub(crate) description: &'static str,
    pub(crate) unit: fn() -> &'static str,
    pub(crate) allowed: fn() -> String,
    pub(crate) is_list: bool,
    pub(crate) is_secret: bool,
    /// Sets the value, or the list item at an index. Returns `false` if the value is invalid.
    pub(crate) put: fn(&mut S, Option<usize>, &str) -> bool,
    /// Returns one string per value or list item, and none if unset.
    pub(crate) get: fn(&S) -> Vec<String>,
    /// Like `get`, with secrets masked.
    pub(crate) show: fn(&S) -> Vec<String>,
}

impl<S> SettingKey<S> {
    /// Returns the name, then the alias.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name].into_iter().chain(self.alias)
    }
}

/// A struct of settings made by [`section!`].
pub(crate) trait Section: Default + 'static {
    const KIND: SectionKind;
    const KEYS: &'static [SettingKey<Self>];

    fn origins(&self) -> &Origins;
    fn origins_mut(&mut self) -> &mut Origins;

    /// Returns whether the key was set explicitly, even to its default.
    fn is_set(&self, name: &str) -> bool {
        let key = Self::KEYS.iter().find(|k| k.name == name);
        debug_assert!(key.is_some(), "unknown setting {name}");
        key.is_some_and(|key| {
            let value = (key.get)(self);
            // A directly assigned field has no recorded origin.
            !value.is_empty()
                && (self.origins().of(name).is_some() || value != (key.get)(&Self::default()))
        })
    }
}

/// Declares a settings struct.
///
/// Each row is `field: Type = default, "Key" | "Alias", codec, set(argument: Type) conversion;`,
/// where the alias and `set` are optional. A row's doc comment also appears in the settings table.
/// Fields under `plus` are not settings keys.
macro_rules! section {
    (
        $(#[$attr:meta])*
        pub struct $name:ident in $kind:ident {
            $(
                $(#[doc = $doc:literal])+
                $field:ident: $ty:ty = $default:expr, $key:literal $(| $alias:literal)?, $codec:expr
                    $(, set($arg:ident: $argty:ty) $conv:expr)?;
            )*
        }
        $(plus { $( $(#[$pattr:meta])* $pvis:vis $pfield:ident: $pty:ty, )* })?
    ) => {
        $(#[$attr])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $( $(#[doc = $doc])+ pub $field: $ty, )*
            $( $( $(#[$pattr])* $pvis $pfield: $pty, )* )?
            origins: $crate::config::Origins,
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $( $field: $default, )*
                    $( $( $pfield: Default::default(), )* )?
                    origins: Default::default(),
                }
            }
        }

        impl $name {
            $( section!(@setter $key, $field, $ty $(, $arg, $argty, $conv)?); )*
        }

        impl $crate::config::Section for $name {
            const KIND: $crate::config::SectionKind = $crate::config::SectionKind::$kind;
            const KEYS: &'static [$crate::config::SettingKey<Self>] = &[
                $( $crate::config::SettingKey {
                    name: $key,
                    alias: section!(@alias $($alias)?),
                    #[cfg(test)]
                    field: stringify!($field),
                    description: concat!($($doc),+),
                    unit: || $codec.unit(),
                    allowed: || $codec.allowed(),
                    is_list: $crate::config::is_list(&$codec),
                    is_secret: $crate::config::is_secret(&$codec),
                    put: |s, item, text| $codec.put(&mut s.$field, item, text),
                    get: |s| $codec.write(&s.$field),
                    show: |s| $codec.show(&s.$field),
                }, )*
            ];

            fn origins(&self) -> &$crate::config::Origins {
                &self.origins
            }

            fn origins_mut(&mut self) -> &mut $crate::config::Origins {
                &mut self.origins
            }
        }
    };
    (@alias) => { None };
    (@alias $alias:literal) => { Some($alias) };
    (@setter $key:literal, $field:ident, $ty:ty) => {
        section!(@setter $key, $field, $ty, value, $ty, value);
    };
    (@setter $key:literal, $field:ident, $ty:ty, $arg:ident, $argty:ty, $conv:expr) => {
        #[doc = concat!("Sets `", $key, "`, overriding the settings file and the environment.")]
        #[must_use]
        pub fn $field(mut self, $arg: $argty) -> Self {
            self.$field = $conv;
            self.origins.set($key, $crate::config::SettingOrigin::Code);
            self
        }
    };
}

/// Declares an enum whose variant names are the allowed values of a setting.
macro_rules! choices {
    (
        $(#[$attr:meta])*
        pub enum $name:ident { $( $(#[$vattr:meta])* $variant:ident $(| $alias:literal)?, )+ }
    ) => {
        $(#[$attr])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum $name { $( $(#[$vattr])* $variant, )+ }

        impl $crate::config::Named for $name {
            const ALL: &'static [(&'static str, Self)] =
                &[$( (stringify!($variant), Self::$variant) ),+];
            const ALIASES: &'static [(&'static str, Self)] = &[$($( ($alias, Self::$variant), )?)+];
        }
    };
}
