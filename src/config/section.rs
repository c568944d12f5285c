//! The [`section!`] macro, which generates a settings struct, its defaults, setters and key table
//! from one declaration.

/// Metadata and accessors for one setting. Values are strings, as they are in environment variables.
pub(crate) struct SettingKey<S> {
    /// The name of the key, the field and the setter.
    pub(crate) name: &'static str,
    /// The lines of the doc comment.
    pub(crate) description: &'static [&'static str],
    pub(crate) allowed: fn() -> String,
    /// See [`SettingCodec::is_text`](super::codec::SettingCodec::is_text).
    pub(crate) is_text: fn() -> bool,
    /// Sets the value from one string, or a list from its items. Returns `false` if the value is invalid.
    pub(crate) put: fn(&mut S, &[String]) -> bool,
    /// Returns one string per value or list item, and none if unset.
    pub(crate) get: fn(&S) -> Vec<String>,
    /// Like `get`, with secrets masked.
    pub(crate) show: fn(&S) -> Vec<String>,
    pub(crate) is_default: fn(&S) -> bool,
}

/// A struct of settings made by [`section!`].
pub(crate) trait Section: Default + 'static {
    /// The prefix of its keys in a file, with a placeholder for the entry's name.
    const PATH: &'static str;
    const KEYS: &'static [SettingKey<Self>];
    /// Values that are not settings. This crate's tool and tests, and the RedisEvents importer, change them.
    const INTERNAL_KEYS: &'static [SettingKey<Self>];

    fn all_keys() -> impl Iterator<Item = &'static SettingKey<Self>> {
        Self::KEYS.iter().chain(Self::INTERNAL_KEYS)
    }

    /// Returns whether a key has its default value, which is `None` if the effective value depends on something else.
    fn is_default(&self, name: &str) -> bool {
        let key = Self::all_keys().find(|k| k.name == name);
        debug_assert!(key.is_some(), "unknown setting {name}");
        key.is_none_or(|key| (key.is_default)(self))
    }
}

/// Declares a settings struct.
///
/// Each row is `field: Type = default, codec, set(argument: Type) conversion;`, where `set` is optional. The first
/// paragraph of its doc comment also appears in the settings table. Rows under `internal` have a hidden setter and cannot
/// be loaded. Fields under `plus` have neither a key nor a setter. With `, clear other` after the conversion, the
/// setter also sets the field `other` to `None`.
macro_rules! section {
    (
        $(#[$attr:meta])*
        pub struct $name:ident in $path:literal {
            $(
                $(#[doc = $doc:literal])+
                $field:ident: $ty:ty = $default:expr, $codec:expr
                    $(, set($($arg:ident: $argty:ty),+) $conv:expr $(, clear $cleared:ident)?)?;
            )*
        }
        internal {
            $( $(#[doc = $idoc:literal])+ $ifield:ident: $ity:ty = $idefault:expr, $icodec:expr
                $(, set($iarg:ident: $iargty:ty) $iconv:expr)?; )*
        }
        plus { $( $(#[$pattr:meta])* $pvis:vis $pfield:ident: $pty:ty, )* }
    ) => {
        $(#[$attr])*
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub struct $name {
            $( $(#[doc = $doc])+ pub $field: $ty, )*
            $( $(#[doc = $idoc])+ #[doc(hidden)] pub $ifield: $ity, )*
            $( $(#[$pattr])* $pvis $pfield: $pty, )*
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $( $field: $default, )*
                    $( $ifield: $idefault, )*
                    $( $pfield: Default::default(), )*
                }
            }
        }

        impl $name {
            $( section!(
                @setter doc = concat!("Sets [`", stringify!($field), "`](field@Self::", stringify!($field), ")."),
                $field, $ty $(, ($($arg: $argty),+), $conv $(, $cleared)?)?
            ); )*
            $( section!(@setter doc(hidden), $ifield, $ity $(, ($iarg: $iargty), $iconv)?); )*
        }

        impl super::section::Section for $name {
            const PATH: &'static str = $path;
            const KEYS: &'static [super::section::SettingKey<Self>] =
                &[$( section!(@key $field, $codec, $($doc)+) ),*];
            const INTERNAL_KEYS: &'static [super::section::SettingKey<Self>] =
                &[$( section!(@key $ifield, $icodec, $($idoc)+) ),*];
        }
    };
    (@key $field:ident, $codec:expr, $($doc:literal)+) => {
        super::section::SettingKey {
            name: stringify!($field),
            description: &[$($doc),+],
            allowed: || $codec.allowed(),
            is_text: || $codec.is_text(),
            put: |s, values| $codec.read_all(values).map(|value| s.$field = value).is_some(),
            get: |s| $codec.write(&s.$field),
            show: |s| $codec.show(&s.$field),
            is_default: |s| s.$field == Self::default().$field,
        }
    };
    (@setter $doc:meta, $field:ident, $ty:ty) => {
        section!(@setter $doc, $field, $ty, (value: $ty), value);
    };
    (@setter $doc:meta, $field:ident, $ty:ty, ($($arg:ident: $argty:ty),+), $conv:expr $(, $cleared:ident)?) => {
        #[$doc]
        #[must_use]
        pub fn $field(mut self, $($arg: $argty),+) -> Self {
            self.$field = $conv;
            $( self.$cleared = None; )?
            self
        }
    };
}

/// Declares an enum whose variants are the allowed values of a setting. It displays as, and parses from, their names.
macro_rules! choices {
    (
        $(#[$attr:meta])*
        pub enum $name:ident { $( $(#[$vattr:meta])* $variant:ident = $text:literal, )+ }
    ) => {
        $(#[$attr])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum $name { $( $(#[$vattr])* $variant, )+ }

        impl $name {
            pub(super) const CODEC: super::codec::Scalar<Self> = super::codec::Scalar {
                allowed: || format!("one of {}", [$($text),+].join(", ")),
                read: |text| match text.trim() {
                    $( $text => Some(Self::$variant), )+
                    _ => None,
                },
            };
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self { $( Self::$variant => $text, )+ })
            }
        }

        impl std::str::FromStr for $name {
            type Err = crate::Error;

            fn from_str(text: &str) -> crate::Result<Self> {
                let expected = || crate::Error::config(format!("expected {}", (Self::CODEC.allowed)()));
                (Self::CODEC.read)(text).ok_or_else(expected)
            }
        }
    };
}
