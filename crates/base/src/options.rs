//! [`section!`](crate::section) declares a configuration section's struct, defaults and documentation in one place.

/// One option: its key and the lines of its doc comment.
#[derive(Clone, Copy, Debug)]
pub struct OptionDoc {
    /// The name of the struct's field.
    pub field: &'static str,
    pub lines: &'static [&'static str],
}

impl OptionDoc {
    /// Returns the kebab-case key in TOML.
    pub fn key(&self) -> String {
        self.field.replace('_', "-")
    }
}

/// The documentation of a configuration section.
#[derive(Clone, Copy, Debug)]
pub struct SectionDoc {
    pub name: &'static str,
    pub lines: &'static [&'static str],
    pub options: &'static [OptionDoc],
}

/// Declares a section: `section! { "raft", /// doc… pub struct Config { /// doc… pub field: Type = default, } }`.
///
/// Keys are kebab-case, and unknown ones are rejected. `DOC` holds the comments for the reference page and the example file. The
/// calling crate must depend on `serde`.
#[macro_export]
macro_rules! section {
    ($section:literal, $(#[doc = $doc:literal])* pub struct $name:ident {
        $($(#[doc = $line:literal])* pub $field:ident: $type:ty = $default:expr,)*
    }) => {
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
        pub struct $name {
            $($(#[doc = $line])* #[doc = concat!("\n\nDefault: `", stringify!($default), "`.")] pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> $name {
                $name { $($field: $default,)* }
            }
        }

        impl $name {
            /// The section's documentation, with options in declaration order.
            pub const DOC: $crate::options::SectionDoc = $crate::options::SectionDoc {
                name: $section,
                lines: &[$($doc),*],
                options: &[$($crate::options::OptionDoc { field: stringify!($field), lines: &[$($line),*] }),*],
            };
        }
    };
}
