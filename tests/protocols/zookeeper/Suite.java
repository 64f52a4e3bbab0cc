import static org.junit.platform.engine.discovery.ClassNameFilter.includeClassNamePatterns;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.junit.platform.engine.DiscoverySelector;
import org.junit.platform.engine.FilterResult;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.TestExecutionResult.Status;
import org.junit.platform.engine.discovery.ClassNameFilter;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.ClassSource;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.EngineFilter;
import org.junit.platform.launcher.LauncherDiscoveryRequest;
import org.junit.platform.launcher.PostDiscoveryFilter;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;

/**
 * Runs the tests that a file lists: {@code + CLASS} or {@code + PACKAGE} adds some, and
 * {@code - Class.method: reason} leaves one out. Further arguments are classes to run instead,
 * or single tests as {@code CLASS#METHOD}.
 */
public class Suite {
    private static int passed;
    private static int failed;

    public static void main(String[] args) throws Exception {
        List<DiscoverySelector> wanted = new ArrayList<>();
        Set<String> leftOut = new HashSet<>();
        for (String line : Files.readAllLines(Path.of(args[0]))) {
            if (line.startsWith("+ ") && args.length == 1) {
                wanted.add(selector(line.substring(2)));
            } else if (line.startsWith("- ")) {
                leftOut.add(line.substring(2, line.indexOf(':')));
            }
        }
        Set<String> methods = new HashSet<>();
        for (int at = 1; at < args.length; at++) {
            String[] parts = args[at].split("#");
            wanted.add(selector(parts[0]));
            methods.addAll(List.of(parts).subList(1, parts.length));
        }
        LauncherDiscoveryRequest request = LauncherDiscoveryRequestBuilder.request()
                .selectors(wanted)
                .filters(EngineFilter.includeEngines("junit-jupiter"),
                        includeClassNamePatterns(ClassNameFilter.STANDARD_INCLUDE_PATTERN),
                        (PostDiscoveryFilter) test -> FilterResult.includedIf(!test.getSource()
                                .filter(MethodSource.class::isInstance).map(it -> name((MethodSource) it))
                                .filter(it -> leftOut.contains(it) || leftOut.contains(it.replaceFirst("\\..*", ""))
                                        || !methods.isEmpty() && !methods.contains(it.replaceFirst(".*\\.", "")))
                                .isPresent()))
                .configurationParameter("junit.jupiter.execution.timeout.default", "120s")
                .build();
        LauncherFactory.create().execute(request, new TestExecutionListener() {
            @Override
            public void executionFinished(TestIdentifier test, TestExecutionResult result) {
                if (result.getStatus() == Status.SUCCESSFUL) {
                    passed += test.isTest() ? 1 : 0;
                } else {
                    failed++;
                    Object source = test.getSource().orElse(null);
                    String name = source instanceof MethodSource it ? it.getClassName() + "#" + it.getMethodName()
                            : source instanceof ClassSource it ? it.getClassName() : "";
                    System.out.println("FAIL " + name + " " + test.getDisplayName() + "\nrepeat: " + name);
                    System.out.println("  " + result.getThrowable().orElse(null));
                }
            }
        });
        System.out.println(passed + " passed, " + failed + " failed");
        System.exit(failed > 0 ? 1 : 0);
    }

    private static DiscoverySelector selector(String name) {
        boolean isClass = Character.isUpperCase(name.charAt(name.lastIndexOf('.') + 1));
        return isClass ? DiscoverySelectors.selectClass(name) : DiscoverySelectors.selectPackage(name);
    }

    private static String name(MethodSource test) {
        return test.getClassName().replaceFirst(".*\\.", "") + "." + test.getMethodName();
    }
}
