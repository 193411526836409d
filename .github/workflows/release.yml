# A tag vX.Y.Z publishes wheels, sdist, and that version of the site. CONTRIBUTING.md has the steps around it.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/ci.yml
  build:
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: python3 tools/wheels/absolute.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
      - run: pipx run build --sdist
        if: runner.arch == 'X64'
      - run: pipx run cibuildwheel --output-dir dist
      - run: pipx run twine check --strict dist/*
      - uses: actions/upload-artifact@v4
        with: {name: "dist-${{ runner.arch }}", path: dist}
  publish:
    needs: [test, build]
    runs-on: ubuntu-latest
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with: {pattern: dist-*, merge-multiple: true, path: dist}
      - uses: pypa/gh-action-pypi-publish@release/v1
  site:
    needs: publish
    runs-on: ubuntu-latest
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - name: Get the versions that are published
        run: |
          if git fetch origin gh-pages:gh-pages; then git worktree add out/site gh-pages
          else git worktree add --orphan -b gh-pages out/site; fi
      - run: make site
      - working-directory: out/site
        run: |
          touch .nojekyll
          git add -A
          git -c user.name="$GITHUB_ACTOR" -c user.email= commit -m "$GITHUB_REF_NAME"
          git push origin gh-pages
