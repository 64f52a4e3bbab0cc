# `cargo xtask site` builds the site. hooks.py adds the pages, in the order of docs/contents.md.
site_name: Tenure
site_description: Tenure is a coordination service that makes concurrent systems correct
docs_dir: assets
site_dir: ../target/site
use_directory_urls: false
hooks: [hooks.py]
extra_css: [style.css, home.css]
extra: {generator: false}

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # Web fonts would come from a third party.
  logo: repository/web/icon.svg
  favicon: repository/web/icon.svg
  features: [content.code.copy, content.tabs.link, navigation.footer, navigation.tabs, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  - search:
      separator: '[\s\-_,.:/()"]+'
      pipeline: [stopWordFilter, stemmer] # search.js does the same to queries.
      fields: {title: {boost: 10}, tags: {boost: 10}}

markdown_extensions:
  - toc:
      permalink: "#"
      toc_depth: 3
