# The settings of the manual. `./justw docs::site` builds it; manual.py adds the pages and the navigation.
site_name: MadKV
site_description: A replicated, durable key-value store for Python programs that must agree on something
docs_dir: static
use_directory_urls: false  # so that any file server will do
strict: true

theme:
  name: material
  custom_dir: theme
  font: false  # web fonts would come from another host
  logo: assets/icon.svg
  favicon: assets/icon.svg
  palette:
    # The theme remembers the entry of the first visit. This one follows the system, by choosing one of the other two.
    - { media: "(prefers-color-scheme)", scheme: default, primary: white, accent: blue }
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: white, accent: blue }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: black, accent: blue }
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]

plugins:
  - search:
      separator: '(?:&#?\w+;|\W)+'  # any punctuation, also as an HTML entity, so that `put` is found in `store.put("colour")`
      pipeline: []  # The theme's stop words include `get`. assets/manual.js has the site's own.

extra_css: [assets/manual.css]
extra_javascript: [assets/manual.js]

markdown_extensions:
  - md_in_html
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }  # the anchors of Git forges

validation:
  nav: { omitted_files: ignore, not_found: ignore }  # links.py checks the navigation
  links: { absolute_links: warn, anchors: warn, unrecognized_links: warn }
