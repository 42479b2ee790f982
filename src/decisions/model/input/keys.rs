//! Declares the keys of a kind of file, each with its row of the reference page.

/// Defines a list of keys for each section, and `SECTIONS`. A row has the cells `TYPE | RANGE | DEFAULT | MEANING`.
macro_rules! sections {
    (@name $name:ident) => { stringify!($name) };
    (@name $name:literal) => { $name };
    ($($keys:ident $path:literal { $($name:tt $ready:expr, $row:literal,)* })*) => {
        $(
            #[doc = concat!("The keys at the path `\"", $path, "\"`.")]
            pub const $keys: &[Key] = &[$(Key { name: sections!(@name $name), ready: $ready }),*];
        )*
        /// Every section with its path. The empty path is the document.
        pub const SECTIONS: &[(&str, &[Key])] = &[$(($path, $keys)),*];
        /// The rows of each section's table in the reference page.
        #[cfg(test)]
        pub(crate) const REFERENCE: &[(&str, &str)] =
            &[$(($path, concat!($("| `", sections!(@name $name), "` | ", $row, " |\n"),*))),*];
    };
}
pub(crate) use sections;
