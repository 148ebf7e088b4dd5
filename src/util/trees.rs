//! B-trees that share their machine code.

pub(crate) trait IntoTree: Iterator + Sized {
    /// Like `collect`, by inserting each item. `collect` compiles a sort of about 10 kB for each type of B-tree.
    fn into_tree<T: Default + Extend<Self::Item>>(self) -> T {
        let mut tree = T::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> IntoTree for I {}
