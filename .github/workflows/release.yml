# A tag such as v1.0.0 or v1.0.0rc1 publishes everything, once all of it is built and the
# tests have passed. The steps are in release/, where tests can run them.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}
  cancel-in-progress: false

jobs:
  tests:
    name: Tests
    uses: ./.github/workflows/tests.yml

  files:
    name: Source distribution, chart, site and notes
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    outputs:
      version: ${{ steps.names.outputs.version }}
      semver: ${{ steps.names.outputs.semver }}
      prerelease: ${{ steps.names.outputs.prerelease }}
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: make dist TAG="$GITHUB_REF_NAME" REPOSITORY="$GITHUB_REPOSITORY"
      - id: names
        run: cat dist/outputs >>"$GITHUB_OUTPUT"
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: python-source
          path: dist/*.tar.gz
          if-no-files-found: error
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: chart-and-notes
          path: |
            dist/*.tgz
            dist/notes.md
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@184611a949513b20f61dfa428290541c8711cfdf # v5.0.1
        with:
          path: dist/site
          retention-days: 30 # as long as a failed job can be run again

  wheels:
    name: Wheels on ${{ matrix.machine }}
    needs: files
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 60
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: python-source
      # What is built, and how a wheel is tried: tool.cibuildwheel in pyproject.toml.
      - run: pipx run cibuildwheel==4.4.0 --output-dir dist ./*.tar.gz
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: python-wheels-${{ matrix.machine }}
          path: dist/*.whl
          if-no-files-found: error

  images:
    name: Image for ${{ matrix.arch }}
    needs: files
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    strategy:
      matrix:
        include:
          - {arch: amd64, machine: ubuntu-24.04}
          - {arch: arm64, machine: ubuntu-24.04-arm}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: sh release/build_image.sh
        env:
          ARCH: ${{ matrix.arch }}
          IMAGE: ${{ needs.files.outputs.image }}
          SEMVER: ${{ needs.files.outputs.semver }}
          VERSION: ${{ needs.files.outputs.version }}
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: image-${{ matrix.arch }}
          path: dist/*.tar
          if-no-files-found: error

  github:
    name: Publish the image, the chart and the GitHub release
    needs: [tests, files, wheels, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write # stores the provenance
      contents: write # creates the release
      id-token: write # signs the provenance
      packages: write # pushes the image and the chart
    env:
      IMAGE: ${{ needs.files.outputs.image }}
      PRERELEASE: ${{ needs.files.outputs.prerelease }}
      SEMVER: ${{ needs.files.outputs.semver }}
      VERSION: ${{ needs.files.outputs.version }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          path: dist
          merge-multiple: true
      - id: push
        run: sh release/push.sh
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false # only an organization has those
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: |
            dist/*.whl
            dist/*.tar.gz
            dist/*.tgz
      - run: sh release/announce.sh
        env:
          GH_TOKEN: ${{ github.token }}

  site:
    name: Publish the manual
    needs: [files, github]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: github-pages
    permissions:
      id-token: write # proves to Pages which workflow deploys
      pages: write # replaces the site
    steps:
      # The condition is on the step, because a skipped job would skip PyPI too.
      - if: needs.files.outputs.prerelease == 'false'
        uses: actions/deploy-pages@368f82528645a54fb793d4d04e342629a3f51346 # v5.0.1

  pypi:
    name: Publish on PyPI
    needs: site # last, because an upload cannot be undone
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # PyPI trusts this workflow; there is no password
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          pattern: python-*
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086 # v1.14.3
        with:
          skip-existing: true # so that a second attempt completes an interrupted upload
