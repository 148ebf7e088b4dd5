//! The guide as modules of the documentation.
//!
//! The chapters are written for the repository, so their links name files. Rustdoc copies no files. A link to a chapter
//! therefore becomes a link to its module, a picture is embedded, and any other file is only named.

use std::ops::Range;
use std::path::Path;
use std::{env, fs, io};

use proc_macro2::TokenStream;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use quote::{format_ident, quote};
use syn::LitStr;

/// The table of contents also lists the pages in this folder, which are of no use without the repository.
const FOR_CONTRIBUTORS: &str = "docs/contributing/";

pub(crate) fn expand(contents: &LitStr) -> syn::Result<TokenStream> {
    let modules = Guide::open(contents.value()).and_then(|guide| guide.modules());
    modules.map_err(|error| syn::Error::new(contents.span(), error))
}

/// All paths start at the root of the package, and have `/` between their parts.
struct Guide {
    contents: String,
    /// In the order of the table of contents.
    chapters: Vec<String>,
}

impl Guide {
    fn open(contents: String) -> io::Result<Self> {
        let mut chapters = Vec::new();
        for link in links(&read_text(&contents)?) {
            let path = resolve(&contents, &link.target);
            if path.ends_with(".md") && !path.starts_with(FOR_CONTRIBUTORS) && !chapters.contains(&path) {
                chapters.push(path);
            }
        }
        Ok(Self { contents, chapters })
    }

    fn modules(&self) -> io::Result<TokenStream> {
        let mut chapters = TokenStream::new();
        for path in &self.chapters {
            let name = format_ident!("{}", module_name(path));
            let text = self.page(path)? + "\n---\n\n[All chapters](crate::guide)\n";
            chapters.extend(quote! {
                #[doc = #text]
                pub mod #name {}
            });
        }
        let contents = self.page(&self.contents)?;
        Ok(quote! {
            #[doc = #contents]
            pub mod guide { #chapters }
        })
    }

    /// Returns the text of a file, with links that work in rustdoc.
    fn page(&self, path: &str) -> io::Result<String> {
        let mut text = read_text(path)?;
        // From the end, so that the other ranges stay valid.
        for link in links(&text).iter().rev() {
            if !link.target.contains("://") && !link.target.starts_with('#') {
                let replacement = self.convert(path, link, &text[link.label.clone()])?;
                text.replace_range(link.whole.clone(), &replacement);
            }
        }
        Ok(text)
    }

    fn convert(&self, page: &str, link: &Link, label: &str) -> io::Result<String> {
        let (file, anchor) = link.target.split_at(link.target.find('#').unwrap_or(link.target.len()));
        let path = resolve(page, file);
        Ok(if link.is_picture {
            format!("![{label}]({})", data_url(&path)?)
        } else if path == self.contents {
            format!("[{label}](crate::guide{anchor})")
        } else if self.chapters.contains(&path) {
            format!("[{label}](crate::guide::{}{anchor})", module_name(&path))
        } else if label.trim_matches('`') == path {
            format!("`{path}` in the repository")
        } else {
            format!("{label} (`{path}` in the repository)")
        })
    }
}

/// A link or a picture, with its places in the text.
struct Link {
    whole: Range<usize>,
    label: Range<usize>,
    target: String,
    is_picture: bool,
}

/// Returns the links of a text in their order. They must not contain each other.
fn links(text: &str) -> Vec<Link> {
    let mut links = Vec::new();
    let mut open: Option<Link> = None;
    for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
        let is_picture = matches!(event, Event::Start(Tag::Image { .. }));
        match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                let start = range.start + if is_picture { "![".len() } else { "[".len() };
                open = Some(Link { whole: range, label: start..start, target: dest_url.into_string(), is_picture });
            }
            Event::End(TagEnd::Link | TagEnd::Image) => links.extend(open.take()),
            _ => {
                if let Some(link) = &mut open {
                    link.label.end = range.end;
                }
            }
        }
    }
    links
}

/// Returns the path of a file to which a page refers.
fn resolve(page: &str, relative: &str) -> String {
    let mut parts: Vec<_> = page.split('/').collect();
    parts.pop();
    for part in relative.split('/') {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

fn module_name(chapter: &str) -> &str {
    let file = chapter.rsplit('/').next().unwrap_or(chapter);
    file.trim_end_matches(".md")
}

fn data_url(picture: &str) -> io::Result<String> {
    let format = match picture.rsplit('.').next() {
        Some("svg") => "svg+xml",
        Some("png") => "png",
        _ => return Err(io::Error::other(format!("cannot embed {picture}; use SVG or PNG"))),
    };
    let content = data_encoding::BASE64.encode(&read(picture)?);
    Ok(format!("data:image/{format};base64,{content}"))
}

fn read_text(path: &str) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|_| io::Error::other(format!("{path} is not UTF-8")))
}

fn read(path: &str) -> io::Result<Vec<u8>> {
    let package = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    let content = fs::read(Path::new(&package).join(path));
    content.map_err(|error| io::Error::other(format!("cannot read {path}: {error}")))
}
