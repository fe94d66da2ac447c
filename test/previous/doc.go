// Package previous compares kvd with its earlier releases. Its tests demonstrate the changelog's upgrade notes and
// pin the order of lists. The script "run" runs the previous release's own tests against the current build.
package previous
