# manual.py adds the pages and the navigation.
site_name: Ares
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, search.highlight]
use_directory_urls: false
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
not_in_nav: |
  /docs/README.md
  /docs/decisions/
  /docs/releases/
  /examples/
  /jepsen-style-tests/
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
plugins:
  - search:
      # By default, punctuation is part of the word next to it.
      separator: '[\s\-.,:;!?=/()\[\]"]+'
