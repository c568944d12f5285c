//! Reads a crate's modules, items and imports from its source, for the layering and API tests.
//!
//! Code under `#[cfg(test)]` is skipped; all other `cfg` branches are read. Macros are not expanded. All the paths,
//! imports and `impl` blocks in their tokens are read, and so is a type that starts their input.
#![allow(unreachable_pub)]

mod reader;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// The segments of a Rust path. Resolved paths are relative to the crate root.
pub type ItemPath = Vec<String>;

#[derive(Default)]
pub struct SourceTree {
    pub modules: BTreeMap<ItemPath, Module>,
}

#[derive(Default)]
pub struct Module {
    pub file: PathBuf,
    pub items: Vec<Item>,
    /// Imports and qualified paths as written, with their line numbers.
    pub references: Vec<(ItemPath, usize)>,
    /// The self type of each inherent `impl` as written, with its line number.
    pub inherent_impls: Vec<(ItemPath, usize)>,
    /// The public fields, functions and associated constants that are not hidden.
    pub members: Vec<Member>,
    /// The rules of each `macro_rules!` without whitespace, by name.
    pub macros: BTreeMap<String, String>,
}

/// A field, function or associated constant.
pub struct Member {
    /// The name of its type or trait. Empty for a free function.
    pub owner: String,
    /// The signature of a function, or else the type.
    pub signature: String,
}

/// A declaration, or one name of a `use` declaration.
#[derive(Clone, Default)]
pub struct Item {
    pub name: String,
    /// For example `struct`, `mod` or `use`.
    pub keyword: String,
    /// `pub` without a restriction.
    pub is_public: bool,
    /// Whether this is a struct with named fields, all of which are `pub`.
    pub has_only_public_fields: bool,
    /// Attributes without whitespace, such as `doc(hidden)`. A type in a macro call also has
    /// the name of the macro, such as `rules!`.
    pub attributes: Vec<String>,
    /// The imported path, if this is a `use`.
    pub import: Option<ItemPath>,
}

impl Item {
    pub fn has_attribute(&self, attribute: &str) -> bool {
        self.attributes.iter().any(|a| a == attribute)
    }
}

/// Where an item is declared. `name` is `None` for the module itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Definition {
    pub module: ItemPath,
    pub name: Option<String>,
}

/// A name that users of the crate can import.
pub struct Export<'a> {
    pub path: ItemPath,
    /// The declaration or `pub use` at `path`.
    pub item: &'a Item,
    /// `None` for an item of another crate.
    pub definition: Option<Definition>,
}

/// Returns the tree of the library, which all tests share.
pub fn library() -> &'static SourceTree {
    static TREE: LazyLock<SourceTree> = LazyLock::new(|| SourceTree::read("src/lib.rs"));
    &TREE
}

impl SourceTree {
    /// Reads the crate whose root is the file `root`.
    pub fn read(root: impl AsRef<Path>) -> Self {
        let root = root.as_ref();
        let mut tree = Self::default();
        reader::add_file(&mut tree, &[], root, root.parent().unwrap());
        tree
    }

    /// Reads a crate that has only inline modules.
    pub fn parse(source: &str) -> Self {
        let mut tree = Self::default();
        let file = Path::new("lib.rs");
        reader::add_source(&mut tree, &[], file, Path::new(""), source);
        tree
    }

    /// Follows `path`, as written in `scope`, through all imports to its declaration.
    ///
    /// Returns `None` for an item of another crate.
    pub fn resolve(&self, scope: &[String], path: &[String]) -> Option<Definition> {
        let mut module = scope.to_vec();
        for (index, name) in path.iter().enumerate() {
            match name.as_str() {
                "crate" => module.clear(),
                "super" => {
                    module.pop();
                }
                "self" | "*" => {}
                _ => {
                    // A function can have the same name as a module.
                    let wants_module = index + 1 < path.len();
                    let item = self.modules[&module]
                        .items
                        .iter()
                        .filter(|item| item.name == *name)
                        .max_by_key(|item| (item.keyword == "mod") == wants_module);
                    let found = match item {
                        Some(item) => self.definition(&module, item)?,
                        None if index == 0 => return None,
                        // Declared by a macro.
                        None => Definition {
                            module,
                            name: Some(name.clone()),
                        },
                    };

                    if found.name.is_some() {
                        return Some(found);
                    }
                    module = found.module;
                }
            }
        }

        Some(Definition { module, name: None })
    }

    fn definition(&self, scope: &[String], item: &Item) -> Option<Definition> {
        let is_module = |name| self.modules.contains_key(&join(scope, name));
        match &item.import {
            // `use name;` exports a macro, and must not be resolved to itself.
            Some(path) if path[0] != item.name || is_module(&path[0]) => self.resolve(scope, path),
            None if item.keyword == "mod" => Some(Definition {
                module: join(scope, &item.name),
                name: None,
            }),
            _ => Some(Definition {
                module: scope.to_vec(),
                name: Some(item.name.clone()),
            }),
        }
    }

    /// Returns the declaration of an item that is not a module.
    pub fn declaration(&self, definition: &Definition) -> Option<&Item> {
        let name = definition.name.as_ref()?;
        self.modules[&definition.module]
            .items
            .iter()
            .find(|item| item.name == *name)
    }

    /// Returns every public path, including those of modules.
    pub fn exports(&self) -> Vec<Export<'_>> {
        let mut exports = Vec::new();
        let mut pending = vec![(ItemPath::new(), ItemPath::new())];
        while let Some((prefix, module)) = pending.pop() {
            for item in self.modules[&module].items.iter().filter(|i| i.is_public) {
                let path = join(&prefix, &item.name);
                let definition = self.definition(&module, item);
                if let Some(Definition { module, name: None }) = &definition {
                    pending.push((path.clone(), module.clone()));
                }
                exports.push(Export {
                    path,
                    item,
                    definition,
                });
            }
        }

        exports
    }
}

fn join(path: &[String], name: &str) -> ItemPath {
    [path, &[name.to_owned()]].concat()
}
