package config

// ClusterWide returns the options that should be the same on all members, with their values in
// command-line syntax. The values may contain paths and URLs.
func (c *Config) ClusterWide() map[string]string {
	values := map[string]string{}
	for _, s := range sections(c) {
		for _, o := range s.options {
			if o.is(clusterWide) {
				values[o.name] = o.value.text()
			}
		}
	}
	return values
}

// Changes compares the running configuration with a reloaded one. It returns the changed options
// that can be applied immediately and those that require a restart.
func Changes(running, read *Config) (reload, restart []string) {
	before := table(running)
	for i, o := range table(read) {
		if o.value.text() == before[i].value.text() {
			continue
		}
		if o.is(reloadable) {
			reload = append(reload, o.name)
		} else {
			restart = append(restart, o.name)
		}
	}
	return reload, restart
}
