//! A macro that gives the options of all operations a uniform API.

/// Declares an options type with private fields, `new`, and a setter for each field, which gets the field's
/// comment. Fields after `without setters` get no generated setter, so that the type can define its own.
macro_rules! options {
    (
        $(#[$about:meta])*
        pub struct $name:ident { $($(#[$setter:meta])* $field:ident: $type:ty,)* }
        $(without setters { $($other:ident: $other_type:ty,)* })?
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone, Default)]
        #[must_use]
        pub struct $name {
            $(pub(crate) $field: $type,)*
            $($(pub(crate) $other: $other_type,)*)?
        }

        impl $name {
            pub fn new() -> $name {
                $name::default()
            }

            $(
                $(#[$setter])*
                pub fn $field(mut self, $field: $type) -> $name {
                    self.$field = $field;
                    self
                }
            )*
        }
    };
}

pub(crate) use options;
