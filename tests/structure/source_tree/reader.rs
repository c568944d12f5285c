//! Converts the syntax trees of `syn` to modules.

use std::{fs, path::Path};

use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{
    Attribute, Fields, ImplItem, Meta, Token, TraitItem, Type, TypeParamBound, UseTree, Visibility,
    parse::{ParseStream, Parser},
    visit::{self, Visit},
};

use super::{Item, ItemPath, Member, Module, SourceTree, join};

/// Adds the module in `file` and its submodules, whose files are in `dir`.
pub fn add_file(tree: &mut SourceTree, path: &[String], file: &Path, dir: &Path) {
    let source = fs::read_to_string(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    add_source(tree, path, file, dir, &source);
}

pub fn add_source(tree: &mut SourceTree, path: &[String], file: &Path, dir: &Path, source: &str) {
    let syntax = syn::parse_file(source).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    add_items(tree, path, file, dir, &syntax.items);
}

fn add_items(tree: &mut SourceTree, path: &[String], file: &Path, dir: &Path, items: &[syn::Item]) {
    // Several `cfg` branches can declare the same module.
    let mut module = tree.modules.remove(path).unwrap_or_default();
    file.clone_into(&mut module.file);
    let mut reader = Reader {
        module,
        is_test: false,
    };

    for item in items {
        let declared = declaration(item).filter(|item| !item.attributes.iter().any(|a| is_test(a)));
        match (item, &declared) {
            (syn::Item::Mod(_), None) => {}
            (
                syn::Item::Mod(child),
                Some(Item {
                    name, attributes, ..
                }),
            ) => {
                let (path, dir) = (join(path, name), dir.join(name));
                if let Some((_, items)) = &child.content {
                    add_items(tree, &path, file, &dir, items);
                } else {
                    let child = match attributes.iter().find_map(|a| a.strip_prefix("path=")) {
                        Some(name) => file.with_file_name(name.trim_matches('"')),
                        None if dir.with_extension("rs").exists() => dir.with_extension("rs"),
                        None => dir.join("mod.rs"),
                    };
                    add_file(tree, &path, &child, &dir);
                }
            }
            _ => reader.visit_item(item),
        }
        reader.module.items.extend(declared);
    }
    tree.modules.insert(path.to_vec(), reader.module);
}

/// Returns the item that a module declares. Imports are left to [`Reader`], because functions have them too.
fn declaration(item: &syn::Item) -> Option<Item> {
    Some(match item {
        syn::Item::Const(i) => new_item("const", &i.ident, &i.vis, &i.attrs),
        syn::Item::Enum(i) => new_item("enum", &i.ident, &i.vis, &i.attrs),
        syn::Item::Fn(i) => new_item("fn", &i.sig.ident, &i.vis, &i.attrs),
        syn::Item::Mod(i) => new_item("mod", &i.ident, &i.vis, &i.attrs),
        syn::Item::Static(i) => new_item("static", &i.ident, &i.vis, &i.attrs),
        syn::Item::Trait(i) => new_item("trait", &i.ident, &i.vis, &i.attrs),
        syn::Item::Type(i) => new_item("type", &i.ident, &i.vis, &i.attrs),
        syn::Item::Struct(i) => Item {
            has_only_public_fields: matches!(i.fields, Fields::Named(_))
                && i.fields.iter().all(|field| is_public(&field.vis)),
            ..new_item("struct", &i.ident, &i.vis, &i.attrs)
        },
        syn::Item::Macro(i) => {
            let mut item = type_header.parse2(i.mac.tokens.clone()).ok()?;
            item.attributes
                .extend(i.attrs.iter().filter_map(attribute_text));
            item.attributes
                .push(format!("{}!", i.mac.path.segments.last()?.ident));
            item
        }
        _ => return None,
    })
}

/// Parses the start of a macro's input, such as `pub struct Name`, and skips the rest.
fn type_header(input: ParseStream<'_>) -> syn::Result<Item> {
    let attributes = Attribute::parse_outer(input)?;
    let visibility = input.parse()?;
    let keyword = if input.parse::<Option<Token![enum]>>()?.is_some() {
        "enum"
    } else {
        input.parse::<Token![struct]>()?;
        "struct"
    };
    let name: Ident = input.parse()?;
    input.parse::<TokenStream>()?;
    Ok(new_item(keyword, &name, &visibility, &attributes))
}

fn new_item(
    keyword: &str,
    name: &impl ToString,
    visibility: &Visibility,
    attributes: &[Attribute],
) -> Item {
    Item {
        name: name.to_string(),
        keyword: keyword.into(),
        is_public: is_public(visibility),
        attributes: attributes.iter().filter_map(attribute_text).collect(),
        ..Item::default()
    }
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Returns `None` for a doc comment.
fn attribute_text(attribute: &Attribute) -> Option<String> {
    let is_comment = matches!(&attribute.meta, Meta::NameValue(pair) if pair.path.is_ident("doc"));
    (!is_comment).then(|| without_whitespace(&attribute.meta))
}

fn without_whitespace(tokens: &impl ToTokens) -> String {
    tokens
        .to_token_stream()
        .to_string()
        .split_whitespace()
        .collect()
}

fn is_test(attribute: &str) -> bool {
    attribute == "cfg(test)" || attribute.starts_with("cfg(all(test,")
}

fn segments(path: &syn::Path) -> ItemPath {
    path.segments.iter().map(|s| s.ident.to_string()).collect()
}

/// Returns the local name and the path of each leaf.
fn use_leaves(prefix: &[String], tree: &UseTree) -> Vec<(String, ItemPath)> {
    let extend = |name: &Ident| join(prefix, &name.to_string());
    match tree {
        UseTree::Path(t) => use_leaves(&extend(&t.ident), &t.tree),
        UseTree::Group(t) => t.items.iter().flat_map(|t| use_leaves(prefix, t)).collect(),
        UseTree::Name(t) if t.ident == "self" => {
            vec![(prefix.last().unwrap().clone(), extend(&t.ident))]
        }
        UseTree::Name(t) => vec![(t.ident.to_string(), extend(&t.ident))],
        UseTree::Rename(t) => vec![(t.rename.to_string(), extend(&t.ident))],
        UseTree::Glob(_) => vec![("*".into(), join(prefix, "*"))],
    }
}

fn is_punct(token: &TokenTree, c: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == c)
}

/// Turns `$crate` into `crate`.
fn without_dollar_crate(tokens: TokenStream) -> Vec<TokenTree> {
    let mut result = Vec::new();
    for token in tokens {
        if matches!(&token, TokenTree::Ident(name) if name == "crate") {
            result.pop_if(|previous| is_punct(previous, '$'));
        }
        result.push(token);
    }
    result
}

/// Collects the imports, paths, `impl` blocks, members and macros of a module.
struct Reader {
    module: Module,
    /// Whether the current node is under `#[cfg(test)]`. `syn` visits the attributes of a node first.
    is_test: bool,
}

impl Reader {
    fn add_reference(&mut self, path: ItemPath, first: &Ident) {
        if path.len() > 1 && !self.is_test {
            self.module
                .references
                .push((path, first.span().start().line));
        }
    }

    fn add_member(
        &mut self,
        owner: &str,
        visibility: &Visibility,
        attributes: &[Attribute],
        signature: &impl ToTokens,
    ) {
        let mut attributes = attributes.iter().filter_map(attribute_text);
        if is_public(visibility) && !attributes.any(|a| a == "doc(hidden)" || is_test(&a)) {
            self.module.members.push(Member {
                owner: owner.into(),
                signature: signature.to_token_stream().to_string(),
            });
        }
    }

    /// Searches the tokens of a macro, which need not be valid Rust.
    fn scan(&mut self, tokens: TokenStream) {
        let tokens = without_dollar_crate(tokens);
        let mut rest = &tokens[..];
        while let [token, tail @ ..] = rest {
            // An item follows an attribute or another item. Other `impl`s are types.
            let starts_item = tokens[..tokens.len() - rest.len()]
                .last()
                .is_none_or(|previous| {
                    is_punct(previous, ';') || matches!(previous, TokenTree::Group(_))
                });
            rest = tail;
            match token {
                TokenTree::Group(group) => self.scan(group.stream()),
                TokenTree::Ident(keyword) if keyword == "use" => {
                    let tree = rest.iter().take_while(|t| !is_punct(t, ';'));
                    if let Ok(item) = syn::parse2(quote!(#keyword #(#tree)*;)) {
                        self.visit_item_use(&item);
                    }
                }
                TokenTree::Ident(keyword) if keyword == "impl" && starts_item => {
                    let is_body = |t: &TokenTree| matches!(t, TokenTree::Group(g) if g.delimiter() == Delimiter::Brace);
                    let header = rest.iter().take_while(|t| !is_body(t));
                    if let Ok(item) = syn::parse2(quote!(#keyword #(#header)* {})) {
                        self.visit_item_impl(&item);
                    }
                }
                TokenTree::Ident(first) => {
                    let mut path = vec![first.to_string()];
                    while let [a, b, TokenTree::Ident(next), tail @ ..] = rest
                        && is_punct(a, ':')
                        && is_punct(b, ':')
                    {
                        path.push(next.to_string());
                        rest = tail;
                    }
                    self.add_reference(path, first);
                }
                _ => {}
            }
        }
    }
}

/// Declares the visits of the nodes at whose end a `#[cfg(test)]` ends.
macro_rules! cfg_scopes {
    ($($visit:ident: $node:ident,)*) => {$(
        fn $visit(&mut self, node: &syn::$node) {
            if !self.is_test {
                visit::$visit(self, node);
                self.is_test = false;
            }
        }
    )*};
}

impl Visit<'_> for Reader {
    cfg_scopes! {
        visit_arm: Arm,
        visit_expr: Expr,
        visit_field: Field,
        visit_field_value: FieldValue,
        visit_fn_arg: FnArg,
        visit_impl_item: ImplItem,
        visit_item: Item,
        visit_stmt: Stmt,
        visit_trait_item: TraitItem,
        visit_variant: Variant,
    }

    fn visit_attribute(&mut self, attribute: &Attribute) {
        self.is_test |= attribute_text(attribute).is_some_and(|text| is_test(&text));
    }

    /// The path in `pub(in path)` is no import.
    fn visit_visibility(&mut self, _: &Visibility) {}

    fn visit_path(&mut self, path: &syn::Path) {
        self.add_reference(segments(path), &path.segments[0].ident);
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.visit_path(&call.path);
        self.scan(call.tokens.clone());
    }

    fn visit_item_macro(&mut self, item: &syn::ItemMacro) {
        visit::visit_item_macro(self, item);
        if let Some(name) = &item.ident {
            let rules = without_whitespace(&item.mac.tokens);
            self.module.macros.insert(name.to_string(), rules);
        }
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        visit::visit_item_use(self, item);
        if self.is_test {
            return;
        }

        let prefix = Vec::from_iter(item.leading_colon.as_ref().map(|_| "::".to_owned()));
        let line = item.use_token.span.start().line;
        for (name, path) in use_leaves(&prefix, &item.tree) {
            self.module.references.push((path.clone(), line));
            self.module.items.push(Item {
                import: Some(path),
                ..new_item("use", &name, &item.vis, &item.attrs)
            });
        }
    }

    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        visit::visit_item_struct(self, item);
        if self.is_test {
            return;
        }

        for field in &item.fields {
            self.add_member(&item.ident.to_string(), &field.vis, &field.attrs, &field.ty);
        }
    }

    fn visit_item_fn(&mut self, item: &syn::ItemFn) {
        visit::visit_item_fn(self, item);
        if !self.is_test {
            self.add_member("", &item.vis, &item.attrs, &item.sig);
        }
    }

    fn visit_item_trait(&mut self, item: &syn::ItemTrait) {
        visit::visit_item_trait(self, item);
        if self.is_test {
            return;
        }

        for member in &item.items {
            if let TraitItem::Fn(m) = member {
                self.add_member(&item.ident.to_string(), &item.vis, &m.attrs, &m.sig);
            }
        }
    }

    fn visit_item_impl(&mut self, item: &syn::ItemImpl) {
        visit::visit_item_impl(self, item);
        if self.is_test || item.trait_.is_some() {
            return;
        }

        let path = match &*item.self_ty {
            Type::Path(name) => segments(&name.path),
            Type::TraitObject(object) => match &object.bounds[0] {
                TypeParamBound::Trait(bound) => segments(&bound.path),
                _ => return,
            },
            _ => return,
        };
        let owner = path.last().unwrap();
        for member in &item.items {
            match member {
                ImplItem::Fn(m) => self.add_member(owner, &m.vis, &m.attrs, &m.sig),
                ImplItem::Const(m) => self.add_member(owner, &m.vis, &m.attrs, &m.ty),
                _ => {}
            }
        }
        let line = item.impl_token.span.start().line;
        self.module.inherent_impls.push((path, line));
    }
}
