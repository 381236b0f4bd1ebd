//! Gives the options of all operations one shape.

/// Declares a type of options with private fields, `new`, and a setter for each field, which gets the field's
/// comment. The fields after `without setters` get none, so that the type can have its own.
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
